"""A sweep gives the same rows on every executor, and each row has the settings that made it."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import sim
from sim.protocol import results
from sim.protocol.settings import SimConfig

BASE = SimConfig(operations=20, faults=2)
GRID = {"nodes": [4, 5], "liars": [0, 1]}


@pytest.fixture(scope="module")
def plain() -> Any:
    with ThreadPoolExecutor(1) as pool:
        return sim.sweep(GRID, range(2), base=BASE, executor=pool, progress=False)


def test_rows_come_in_the_order_of_the_grid_and_have_their_settings(plain: Any) -> None:
    assert list(zip(plain["nodes"], plain["liars"], plain["seed"], strict=True)) == [
        (nodes, liars, seed) for nodes in (4, 5) for liars in (0, 1) for seed in (0, 1)
    ]
    row = plain.iloc[5]
    assert row["digest"] == results.run(BASE.but(nodes=5, liars=0), 1).digest
    assert row["config_nodes"] == 5
    assert row["config_operations"] == 20
    assert row["version_quorumcache"] == plain.attrs["versions"]["quorumcache"]
    assert (plain["ok"] + plain["miss"] + plain["failed"] + plain["unknown"] + plain["pending"] == plain["ops"]).all()
    assert plain["available"].between(0, 1).all()


@pytest.mark.thorough
def test_processes_give_the_same_rows(plain: Any) -> None:
    there = sim.sweep(GRID, range(2), base=BASE, jobs=2, progress=False)
    assert there.drop(columns="wall_s").equals(plain.drop(columns="wall_s"))


@pytest.mark.thorough
def test_a_dask_cluster_gives_the_same_rows_by_address_client_and_cluster(plain: Any) -> None:
    import distributed  # Only here, because the import takes a second.

    # Workers cannot import these, as they cannot import the cells of a notebook.
    def deny(node: sim.Liar, source: int, request: Any, honest: Any) -> Any:
        return None if node.draw.random() < 0.5 else honest

    def scheme(writer: sim.ByzantineWriter) -> None:
        writer.prepare(writer.propose(), [0])

    class Mine(sim.Checker):
        name = "mine"

        def finished(self) -> None:
            self.fail("it ran")

    parts: Any = {"liars": 1, "byzantine_writers": 1, "writer_attacks": [scheme], "checkers": [Mine]}
    parts |= {"faults": [lambda stage: stage.cut("n0")], "workload": lambda draw: [sim.Call(0, "write", "k")]}

    with distributed.LocalCluster(n_workers=1, threads_per_worker=1, processes=True, dashboard_address=":0") as cluster:
        by_address = sim.sweep(GRID, range(2), base=BASE, executor=cluster.scheduler_address, progress=False)
        with distributed.Client(cluster, set_as_default=False) as client:
            by_client = sim.sweep({"nodes": [4]}, [0], base=BASE, executor=client, progress=False)
            own = sim.sweep({"lies": [[deny]]}, [0], features=[], executor=client, **parts)
        by_cluster = sim.sweep({"nodes": [4]}, [0], base=BASE, executor=cluster, progress=False)
    assert by_address.drop(columns="wall_s").equals(plain.drop(columns="wall_s"))
    assert by_client["digest"].equals(by_cluster["digest"])
    assert own["digest"][0] == sim.run(features=[], lies=[deny], **parts).digest
    assert own["violated"][0] == "mine"


def test_points_may_be_listed_one_by_one_and_name_scenarios() -> None:
    """The grid may be a list of settings, and these may name a scenario."""
    points = [{"scenario": "rack"}, {"nodes": 7, "f": 2}]
    with ThreadPoolExecutor(1) as pool:
        table = sim.sweep(points, [1], base=BASE, executor=pool, progress=True)
    assert list(table["config_nodes"]) == [4, 7]
    assert list(table["config_operations"]) == [20, 20]
    assert table.loc[0, "config_features"] == ""


@pytest.mark.parametrize(
    ("grid", "executor", "says"),
    [
        ({"nodes": [3]}, None, "too few for f = 1"),
        ({"modes": [4]}, None, "there is no setting 'modes'"),
        ({"topology": "rack"}, None, "needs a list of values"),
        ({"nodes": []}, None, "at least one point"),
        ({"nodes": [4] * 1_000_001}, None, "divide the sweep"),
        ({"nodes": [4]}, 7, "neither a Dask scheduler's address"),
        ({"nodes": [4]}, "nonsense://here", "no Dask scheduler answers"),
    ],
)
def test_bad_input_gets_a_clear_error(grid: Any, executor: Any, says: str) -> None:
    with pytest.raises(sim.BadSetting, match=says):
        sim.sweep(grid, [1], executor=executor, progress=False)
