"""Real nodes, a simulated program and a lab take the same sentences."""

import asyncio
from contextlib import suppress

import networkx as nx
import pytest

import sim
from quorumcache import Misuse, Unavailable
from quorumcache.testing import LocalCluster
from quorumcache.testing.untold_lies import NoLieWarning

WRITERS = ["ada", "bob"]


def story(cluster):
    ada, bob = (cluster.sync_client(name, call_timeout=2) for name in WRITERS)
    seen = []

    def look(client):
        try:
            seen.append(client.get("stock"))
        except Unavailable:
            seen.append("unavailable")

    ada.set("stock", b"3")
    for faults in ("slow n1 by 40 ms; pause n0", "heal; kill n0 n1", "heal", "partition ada n0 | bob n1 n2 n3"):
        cluster.inject(faults)
        look(ada)
    look(bob)
    cluster.inject("heal; cut client 2")
    look(ada)
    look(bob)
    return seen


SEEN = [b"3", "unavailable", b"3", "unavailable", b"3", b"3", "unavailable"]


@pytest.mark.thorough
def test_the_story_on_real_nodes():
    with LocalCluster(live=True, writers=WRITERS, tls=False) as cluster:
        assert story(cluster) == SEEN


def test_the_same_story_on_virtual_time_meets_only_its_own_faults():
    assert sim.check(story, range(4), writers=WRITERS) == [SEEN] * 4


def test_a_seed_decides_the_run_and_its_table_has_the_faults():
    run, again = (sim.run(program=story, writers=WRITERS, seed=3) for _ in range(2))
    assert (run.value, run.digest) == (SEEN, again.digest)
    assert list(run.faults["kind"]) == ["slow", "pause", "kill", "kill", "split", "cut"]
    assert run.faults["end_us"][1] == run.faults["start_us"][2]


def test_async_code_injects_and_a_second_pause_lasts():
    async def program(cluster):
        cache = await cluster.client(call_timeout=1)
        await cache.set("k", b"v")
        cluster.inject("heal; pause n0 n1")
        await asyncio.sleep(3)
        with pytest.raises(Unavailable):
            await cache.get("k")
        await asyncio.to_thread(cluster.inject, "heal; wipe n2; heal")
        await asyncio.sleep(20)
        cluster.inject("corrupt n3")
        return [await cache.get("k") for _ in range(5)]

    assert sim.check(program, [0], timeline="at 0 s pause n0; at 2 s heal") == [[b"v"] * 5]


def test_a_wrong_sentence_changes_nothing():
    def program(cluster):
        cache = cluster.sync_client()
        with pytest.raises(Misuse, match='Did you mean "kill n2"'):
            cluster.inject("kill n0 n1; crash n2")
        with pytest.raises(Misuse, match="no edge"):
            cluster.inject("kill n0 n1; cut n0 - n2")
        with pytest.raises(AttributeError, match=r'cluster.inject\("partition'):
            cluster.partition  # noqa: B018
        cache.set("k", b"v")

    ring = nx.cycle_graph(5)
    nx.set_edge_attributes(ring, 10, "round_trip_ms")
    sim.check(program, [0], faults=0, topology=ring)


def test_a_report_names_the_injected_faults():
    def program(cluster):
        cache = cluster.sync_client()
        cluster.inject("kill n0 n1")
        cache.get("k")

    with pytest.raises(AssertionError, match=r"It has injected:\n  at .* s: kill n0 n1"):
        sim.check(program, [0])


@pytest.mark.parametrize("run", [lambda program: sim.check(program, [0]), lambda program: sim.run(program=program)])
def test_an_injected_lie_that_is_never_told_warns(run):
    with pytest.warns(NoLieWarning, match="n3 never told"):
        run(lambda cluster: cluster.inject("let n3 lie stale"))


def test_a_count_of_faults_beside_injected_ones_warns():
    def program(cluster):
        cluster.inject("kill n0")
        with suppress(Unavailable):
            cluster.sync_client().get("k")

    with pytest.warns(sim.NoEffectWarning, match="injects its own"):
        sim.check(program, [0], faults=3)


def test_the_sentences_and_the_controls_of_a_lab_share_their_faults():
    with sim.Lab() as lab:
        lab.inject("kill n0; pause n1; let n3 lie stale")
        assert [node.is_stopped for node in lab.nodes.values()] == [True, True, False, False]
        assert (lab.nodes["n3"].lie, lab.read()) == ("stale", "Unavailable")
        lab.stop("n1", False)
        lab.cut("n2")
        lab.inject("heal")
        assert {node[:3] for node in lab.nodes.values()} == {(False, False, "honest")}
        assert lab.vote.result == "Ada 1"

        lab.inject("partition Ada n0 | Bob n1 n2 n3; slow n1 by 40 ms")
        assert (lab.with_bob, lab.link_faults) == (("n1", "n2", "n3"), ["slow n1 by 40 ms"])
        lab.write()
        assert lab.writes["Ada"].outcome == "Unavailable"
        lab.split(["n2", "n3"])
        assert lab.with_bob == ("n2", "n3")
        lab.inject("heal")
        assert (lab.with_bob, lab.link_faults) == ((), [])
        for verb in ("partition", "heal", "kill"):
            with pytest.raises(AttributeError, match=rf'lab.inject\("{verb}'):
                getattr(lab, verb)
