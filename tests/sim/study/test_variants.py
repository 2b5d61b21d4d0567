"""A researcher can change the protocol, and can quote the costs of a call."""

import asyncio
import re
import unicodedata
from functools import partial
from pathlib import Path

import networkx as nx
import pytest

import sim
from quorumcache.core.client import read
from quorumcache.core.config import Configuration

SITES = {("home", "near"): 10, ("home", "far"): 100, ("near", "far"): 100}
READS = {"faults": 0, "workload": partial(sim.steady, seconds=1, rate=20, reads=1), "checkers": []}
ONE_FAR = READS | {"latencies": SITES, "places": ["near", "near", "near", "far"], "client_places": ["home"]}


def lone_calls(draw):
    return [sim.Call(0.2, "write", "k", client=0), sim.Call(0.4, "read", "k", client=0)]


def test_a_quorum_of_all_nodes_waits_for_the_far_one_and_holds_for_one_run():
    assert sim.run(**ONE_FAR, quorum=4).summary()["read_p50_ms"] > 90
    assert sim.run(**ONE_FAR).summary()["read_p50_ms"] < 20
    with pytest.raises(sim.BadSetting, match="1 to 4"):
        sim.run(quorum=5)


def test_a_quorum_of_two_lets_a_liar_show_an_old_value():
    def calls(draw):
        kinds = zip((0.5, 1, 2, 2.02), ("write", "read") * 2, strict=True)
        return [sim.Call(at_s, kind, "k", client=int(kind == "read")) for at_s, kind in kinds]

    places = {"places": ["near", "near", "home", "far"], "client_places": ["near", "far"], "clients": 2}
    world = places | {"latencies": SITES | {("home", "far"): 300}, "timeline": "at 0 s let n0 lie stale; at 3 s end"}
    table = sim.sweep({"quorum": [2, 3]}, seeds=[0], jobs=1, workload=calls, **world)
    assert list(table["violated"]) == ["freshness", ""]


def test_an_error_of_the_core_is_a_violation_only_under_another_quorum(monkeypatch):
    monkeypatch.setattr(read.ReadBatch, "__init__", lambda *_: 1 / 0)
    assert sim.run(**READS, quorum=2).summary()["violated"] == "crash"
    for settings in ({"quorum": 3}, {"variant": lambda patches: None}):
        with pytest.raises(ZeroDivisionError):
            sim.run(**READS, **settings)


@pytest.mark.thorough
def test_a_variant_reaches_the_workers_has_its_columns_and_replays():
    def quorum_of(patches, size):
        patches.set(Configuration, "q", size)

    table = sim.sweep({"variant": [partial(quorum_of, size=size) for size in (3, 4)]}, seeds=[0], jobs=2, **ONE_FAR)
    assert list(table["variant"]) == ["quorum_of(size=3)", "quorum_of(size=4)"]
    assert list(zip(table["size"], table["read_p50_ms"] > 90, strict=True)) == [(3, False), (4, True)]
    assert list(sim.replay(table, code=[quorum_of])["digest"]) == list(table["digest"])
    with pytest.raises(sim.BadSetting, match="needs your quorum_of"):
        sim.replay(table)


@pytest.mark.thorough
def test_a_sweep_warns_of_a_patch_that_its_workers_do_not_see(monkeypatch):
    monkeypatch.setattr(Configuration, "q", 2)
    with pytest.warns(UserWarning, match="Configuration.q, which the workers"):
        sim.sweep({"nodes": [4]}, seeds=[0], jobs=2, **READS)


@pytest.mark.parametrize("f", [1, 2])
def test_the_costs_of_a_call_are_those_of_the_specification(f):
    row, n = sim.run(f=f, faults=0, round_trip_ms=10, workload=lone_calls).summary(), 3 * f + 1
    assert (row["write_messages"], row["write_signatures"]) == (4 * n, 1 + n)
    assert (row["read_messages"], row["read_signatures"]) == (2 * n, 0)
    assert 32 * n < row["read_bytes"] < 64 * n * (2 * f + 1) < row["write_bytes"]  # Digests, and certificates.


def test_the_writes_of_a_batch_share_its_costs_also_in_a_program():
    async def program(cluster):
        cache = await cluster.client()
        await asyncio.sleep(2)
        await cache.set_many({f"k{number}": b"v" for number in range(64)})
        await asyncio.sleep(1)

    row = sim.run(program=program, faults=0, shards=1).summary()
    assert (row["write_messages"], row["write_signatures"]) == (16 / 64, 5 / 64)


def test_parameters_get_columns_and_the_reference_defines_all_others():
    def late(node, source, request, honest, ms, seed):
        return honest

    grid = {"lies": [{"n0": partial(late, ms=ms, seed=7)} for ms in (5, 15)]}
    table = sim.sweep(grid, seeds=[0], jobs=1, **READS)
    assert table[["ms", "late_seed", "seed", "rate"]].to_numpy().tolist() == [[5, 7, 0, 20], [15, 7, 0, 20]]
    page = (Path(__file__).parents[3] / "docs/reference/simulator-columns.md").read_text(encoding="utf-8")
    undefined = {name for name in table if not name.startswith("config_")} - set(re.findall(r"`(\w+)`", page))
    assert undefined == {"lies", "late_seed", "seconds", "rate", "reads"}


def ring_of(*places):
    nx.set_edge_attributes(graph := nx.cycle_graph(places), 10, "round_trip_ms")
    return graph


@pytest.mark.parametrize(
    ("in_file", "typed"),
    [("Cork ", "Cork"), (unicodedata.normalize("NFD", "Malmö"), "Malmö"), ("\ufeffNew\xa0York", "New York")],
)
@pytest.mark.parametrize("event", ["cut {} - Riga", 'cut "{}" - Riga', "split {} | Riga Graz"])
def test_a_timeline_names_a_place_as_it_looks(in_file, typed, event):
    story = sim.SimConfig(topology=ring_of(in_file, "Riga", "Graz"), timeline=f"at 1 s {event.format(typed)}").story
    assert story.links[0].fault.sides[0] == (in_file,)


def test_a_number_that_names_a_place_is_never_taken_for_a_node():
    with pytest.raises(sim.BadSetting, match="0 is a place"):
        sim.SimConfig(topology=ring_of(*"012345"), timeline="at 1 s cut 0")


@pytest.mark.parametrize("label", ["Total", "AVERAGE:", "Grand Total"])
def test_a_row_of_totals_is_no_place(tmp_path, label):
    (tmp_path / "times.csv").write_text(f"from,a,b\na,,10\nb,10,\n{label},10,10\n")
    with pytest.raises(sim.BadSetting, match="looks like a summary"):
        sim.SimConfig(latencies=tmp_path / "times.csv")
