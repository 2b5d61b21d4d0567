"""A comparison with the majority quorum is fair to both sides."""

from functools import partial

import networkx as nx
import pytest

import sim

WORLD = {"faults": 0, "clients": 1, "operations": 30}


def test_a_base_with_a_majority_cannot_run_our_protocol_without_its_f():
    with pytest.raises(sim.BadSetting, match="Take `majority` out of the base"):
        sim.sweep({"majority": [False, True]}, [0], base=sim.SimConfig(majority=True), jobs=1)


def test_f_gives_a_majority_2f_plus_1_nodes_and_our_protocol_3f_plus_1():
    table = sim.sweep({"majority": [False, True]}, [0], f=2, jobs=1, **WORLD)
    assert list(table["config_nodes"]) == [7, 5]
    assert table["write_messages"][1] == 5 * 4
    assert sim.SimConfig(majority=True, f=2).nodes == sim.SimConfig().but(f=2).but(majority=True).nodes == 5
    with pytest.raises(sim.BadSetting, match="needs 2f\\+1 = 7 nodes"):
        sim.SimConfig(majority=True, f=3, nodes=5)


def test_a_majority_sends_no_certificates():
    baseline = sim.run(majority=True, nodes=3, **WORLD).summary()
    assert 6 * 8 < baseline["read_bytes"] < 200 < sim.run(**WORLD).summary()["read_bytes"]


def test_a_lost_message_costs_a_majority_as_much_as_our_protocol():
    graph = nx.complete_graph(5)
    nx.set_edge_attributes(graph, 10, "round_trip_ms")
    nx.set_edge_attributes(graph, 0.15, "loss")
    calls = [sim.Call(tick / 10, "read", "key") for tick in range(60)]
    for majority in (True, False):
        run = sim.run(majority=majority, topology=graph, faults=0, clients=1, workload=lambda draw: calls)
        assert run.ops["latency_ms"][lambda ms: ms > 100].min() == pytest.approx(260, abs=25)


def lone_calls(draw, count=24):
    """Writes and reads in turn. No two overlap."""
    return [sim.Call(2 * tick, ("write", "read")[tick % 2], f"key {tick // 2}", 0) for tick in range(count)]


def lone_row(count=24, **settings):
    calls = partial(lone_calls, count=count)
    return sim.run(majority=True, nodes=3, workload=calls, clients=1, faults=0, **settings).summary()


@pytest.mark.parametrize(("round_trip_ms", "repeats"), [(300, 1), (900, 2)])
def test_a_distant_majority_repeats_only_its_first_request(round_trip_ms, repeats):
    """Until it has measured a round trip, a client sends again after 250 and 750 ms, as ours does."""
    row = lone_row(200, round_trip_ms=round_trip_ms, jitter_ms=0)
    assert (row["write_messages"], row["read_messages"]) == pytest.approx((12 + 6 * repeats / 100, 6))


def test_a_slow_link_carries_the_bytes_that_a_majority_reports():
    graph = nx.complete_graph(4)
    nx.set_edge_attributes(graph, 2, "round_trip_ms")
    nx.set_edge_attributes(graph, 10_000, "bandwidth")
    row = lone_row(topology=graph, jitter_ms=0)
    assert row["read_p50_ms"] == pytest.approx(2 + row["read_bytes"] / 3 / 10, rel=0.02)


@pytest.mark.parametrize(("quorum", "rounds"), [(1, 1), (2, 2)])
def test_a_write_to_a_partial_quorum_takes_one_round_trip(quorum, rounds):
    row = lone_row(quorum=quorum, round_trip_ms=10, jitter_ms=0)
    assert (row["write_p50_ms"], row["write_messages"]) == (pytest.approx(10 * rounds, rel=0.02), 6 * rounds)
