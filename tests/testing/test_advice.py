"""A refused fault gets the nearest right sentence as advice, and a node can be slowed as a whole."""

import networkx as nx
import pytest

import sim
from quorumcache.errors import Misuse
from quorumcache.testing.timeline import LinkEnds, LinkState, parse_faults, parse_timeline

ENDS = LinkEnds(4, range(1, 3), writers=("ada", "bob"), are_real=True)
LIES = ("stale", "forged-value")
GRAPH = nx.complete_graph(["n0", "n1", "n2", "n3"])
nx.set_edge_attributes(GRAPH, 10, "round_trip_ms")


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("crash node 1", "kill n1"),
        ("kil N0 and n2", "kill n0 n2"),
        ("restart n0", "heal n0"),
        ("heal all", "heal"),
        ("at 2 s kill n0", "kill n0"),
        ("isolate adda", "cut ada"),
        ("cut n0 from n1", "cut n0 - n1"),
        ("partition n0", "cut n0"),
        ("partition ada n0 from n1 n2 n3", "partition ada n0 | n1 n2 n3"),
        ("slow n1 200ms", "slow n1 by 200 ms"),
        ("delay the link between n0 and client 1 by 2 seconds", "slow n0 - client 1 by 2 s"),
        ("throttle n1 to 100kb/s", "slow n1 to 100 kB/s"),
        ("slow n1 to 8 Mb/s", "slow n1 to 1 MB/s"),
        ("slow n1 to 80 kbps", "slow n1 to 10 kB/s"),
        ("n3 lies stael", "let n3 lie stale"),
    ],
)
def test_a_refused_sentence_gets_the_nearest_right_one(wrong, right):
    with pytest.raises(Misuse) as refused:
        parse_faults(wrong, ENDS, LIES, [])
    assert str(refused.value).endswith(f'Did you mean "{right}"?')
    assert parse_faults(right, ENDS, LIES, [])


@pytest.mark.parametrize("wrong", ["dance", "kill n9", "kill ada", "kill n0 carl", "heal n0 - n1", "pause n0; cut n0"])
def test_there_is_no_advice_that_fails_too_or_drops_a_name(wrong):
    with pytest.raises(Misuse, match=r"Nothing has changed$"):
        parse_faults(wrong, ENDS, LIES, [])


def test_the_advice_for_a_timeline_has_a_time():
    with pytest.raises(Misuse, match='Did you mean "at 2 s kill n1"'):
        parse_timeline("crash n1 after 2 seconds", 4, LIES)


def test_a_slow_node_has_only_slow_links_until_it_is_healed():
    (slow,) = (event.fault for event in parse_faults("slow n1 by 200 ms", ENDS, LIES, []))
    ways = [(("n1",), ("n0",)), (("client 1", "ada"), ("n1",)), (("n0",), ("n2",))]
    assert [LinkState.of([slow], *way).delay_us for way in ways] == [200_000, 200_000, 0]
    healing = parse_faults("heal n1", ENDS, LIES, [], [slow])[0]
    assert (healing.fault, healing.begins) == (slow, False)


@pytest.mark.parametrize("network", [{"round_trip_ms": 10}, {"topology": GRAPH}])
def test_a_read_waits_for_a_slow_node_in_both_directions(network):
    def read_ms(faults):
        calls = [sim.Call(1, "read", "k")]
        run = sim.run(timeline=f"at 0 s {faults}; at 3 s heal", workload=lambda draw: calls, **network)
        return run.ops.query("phase == 'faults'").latency_ms.item()

    assert read_ms("slow n1 n2 by 200 ms") - read_ms("slow n1 n2 by 100 ms") == pytest.approx(200, abs=10)
