"""An experiment draws only its calls and what its settings ask for, on keys of any type."""

from functools import partial
from statistics import fmean

import networkx as nx
import pytest

import sim
from sim.__main__ import main
from sim.protocol import campaign
from sim.protocol.engine.own_parts import plan_for
from sim.protocol.settings import KEY_TYPES

SHORT = partial(sim.steady, seconds=0.5, rate=20, keys=2)


def plan(seed=0, **settings):
    return plan_for(sim.SimConfig().but(**settings), seed)


def sweep(grid, **settings):
    return sim.sweep(grid, [0], jobs=1, progress=False, **settings)


def calls_of(run):
    return run.ops[run.ops["phase"] == "faults"]


def two_nodes_down(stage):
    stage.kill("n0", "n1")
    yield 100


@pytest.mark.parametrize("more", [{"liars": 1}, {"byzantine_writers": 1}, {"faults": 10}, {"faults": [two_nodes_down]}])
def test_a_control_has_the_same_calls(more):
    control = {"faults": 0, "features": ["crash", "exact"], "round_trip_ms": 10}
    for seed in range(3):
        assert plan(seed, **control).steps == plan(seed, **control | more).steps


@pytest.mark.parametrize("faults", [0, [two_nodes_down]])
def test_seeds_of_an_experiment_differ_only_in_their_calls(faults):
    plans = [plan(seed, faults=faults) for seed in range(20)]
    assert len({each.steps for each in plans}) == 20
    assert len({repr([getattr(each, x) for x in each.__struct_fields__ if x != "steps"]) for each in plans}) == 1


@pytest.mark.parametrize("round_trip_ms", [0.3, 10, 300])
def test_drawn_faults_fall_among_the_calls_at_any_distance(round_trip_ms):
    run = sim.run(features=["slow"], faults=10, round_trip_ms=round_trip_ms, operations=60)
    starts_us = calls_of(run)["start_us"]
    assert len(run.faults) == 10
    assert run.faults["start_us"].min() < starts_us.median() < run.faults["start_us"].max() <= starts_us.max()


@pytest.mark.filterwarnings("ignore:.*calls are too few")
def test_an_experiment_makes_all_its_calls_however_long_they_take():
    run = sim.run(key_type="exact", faults=0, keys=1, clients=12, operations=72, round_trip_ms=10, op_time_ms=100)
    assert run.summary()["ops"] == 72


def test_a_fault_function_that_comes_after_the_calls_gives_a_warning():
    def late(stage):
        yield 2
        stage.cut("n0")

    with pytest.warns(sim.NoEffectWarning, match="ended before your functions made a fault"):
        assert sim.run(faults=[late], operations=10).summary()["faults_done"] == 0


def test_faults_0_takes_the_fault_functions_of_a_base_away():
    table = sweep({"faults": [0, [two_nodes_down]]}, base=sim.SimConfig(faults=[two_nodes_down], workload=SHORT))
    assert list(table["available"]) == [1, 0]


@pytest.mark.parametrize(
    "grid",
    [{"lie_percent": [0, 50]}, {"features": [["crash"], ["partition"]]}, {"writer_attacks": [["lurk"], ["rivals"]]}],
    ids=str,
)
def test_a_sweep_warns_of_a_value_that_no_run_uses(grid):
    with pytest.warns(sim.NoEffectWarning):
        sweep(grid, faults=0, workload=SHORT)


def test_a_keyword_of_a_sweep_goes_before_a_scenario():
    assert sweep({"scenario": ["rack"]}, topology="regions", operations=30)["read_p50_ms"][0] > 80


def test_a_sweep_tells_two_graphs_with_one_name_apart():
    graphs = [nx.petersen_graph(), nx.petersen_graph()]
    for graph, ms in zip(graphs, (10, 100), strict=True):
        nx.set_edge_attributes(graph, ms, "round_trip_ms")
    assert sweep({"topology": graphs}, faults=0, operations=4)["topology"].nunique() == 2


def test_the_liar_of_a_program_tells_each_of_its_lies():
    async def program(cluster):
        cache = await cluster.client()
        for number in range(12):
            await cache.set("k", b"%d" % number)
            await cache.get("k")

    run = sim.run(program=program, faults=0, liars=["n0"], lies=["stale", "forged-value"])
    assert set(run.lies["lie"]) == {"stale", "forged-value"}


@pytest.mark.parametrize("key_type", KEY_TYPES)
@pytest.mark.filterwarnings("ignore:.*calls are too few")
def test_all_calls_use_keys_of_the_key_type(key_type):
    for given, keys in (({"operations": 20, "keys": 1}, {"key 0"}), ({"workload": SHORT}, {"key 0", "key 1"})):
        run = sim.run(key_type=key_type, faults=0, **given)
        assert (run.summary()["key_types"], run.summary()["available"], run.violations) == (key_type, 1, [])
        assert set(calls_of(run)["key"]) == keys


@pytest.mark.filterwarnings("ignore:.*calls are too few")
def test_a_write_of_an_exact_key_is_an_increment():
    writes = calls_of(sim.run(key_type="exact", faults=0, keys=1, operations=40)).query("kind == 'write'")
    assert sorted(map(int, writes["value"])) == list(range(1, len(writes) + 1))


def test_a_workload_says_if_it_cannot_use_a_type():
    with pytest.warns(sim.NoEffectWarning, match="Give `key_type`"):
        sim.run(workload=SHORT, features=["exact"], faults=0)
    with pytest.warns(sim.NoEffectWarning, match="writes became reads"):
        sim.run(workload=lambda draw: [sim.Call(0, "write", "k", 0)] * 2, key_type="counter", faults=0)


def test_a_run_that_mixes_types_has_figures_for_each(capsys):
    row = sim.run(faults=0, features=["exact"], operations=120).summary()
    assert row["plain_write_ops"] + row["exact_write_ops"] == row["write_ops"]
    assert row["exact_write_p50_ms"] > row["plain_write_p50_ms"]
    mixed = ["--faults", "0", "--features", "exact", "--operations", "30"]
    assert main(["run", *mixed]) == main(["sweep", "--count", "1", *mixed]) == 0
    printed = capsys.readouterr().out
    assert "exact writes" in printed
    assert "Each type has these figures" in printed


def test_jitter_ms_is_the_mean_delay_as_a_setting_and_on_an_edge():
    graph = nx.path_graph(["nodes", "router", "clients"])
    nx.set_edge_attributes(graph, 5, "round_trip_ms")
    nx.set_edge_attributes(graph, 2, "jitter_ms")
    on_edges = {"topology": graph, "places": ["nodes"], "client_places": ["clients"]}
    for network in ({"round_trip_ms": 10, "jitter_ms": 4}, on_edges):
        sent = sim.run(faults=0, **network).messages.query("kind == 'Prepare' and not lost")
        assert fmean(sent["arrived_us"] - sent["sent_us"]) == pytest.approx(5000 + 4000, rel=0.1)


def test_a_crash_fails_its_seed_and_the_search_goes_on(monkeypatch, capsys):
    run = campaign.run
    monkeypatch.setattr(campaign, "run", lambda config, seed: run(config, seed) if seed else [][0])
    assert main(["seeds", "--count", "2", "--faults", "0", "--operations", "4"]) == 1
    printed = capsys.readouterr().out
    assert "seed 0: crash: IndexError" in printed
    assert "2 seeds from 0: 1 failed" in printed
