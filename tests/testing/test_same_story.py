"""A timeline tells the same story in the simulator and on real processes."""

from functools import partial
from typing import Any

import pytest

import sim
from quorumcache.testing import LocalCluster, steady

SHORT_CUT = "at 0.5 s cut n0 and n1; at 1 s heal; at 1.5 s let n3 lie forged-value; at 3 s end"


def failed_count(ops: Any) -> int:
    return int((~ops[ops["phase"] == "faults"]["outcome"].isin(["ok", "miss"])).sum())


def test_simulated_calls_outlast_a_short_cut_unless_op_time_is_shorter() -> None:
    assert failed_count(sim.run(timeline=SHORT_CUT).ops) == 0
    assert failed_count(sim.run(timeline=SHORT_CUT, op_time_ms=100).ops) > 10


@pytest.mark.thorough
async def test_real_calls_outlast_a_short_cut() -> None:
    async with LocalCluster(timeline=SHORT_CUT) as cluster:
        assert failed_count((await cluster.play()).ops) == 0


@pytest.mark.thorough
async def test_real_nodes_that_never_heal_confirm_no_write() -> None:
    async with LocalCluster(timeline="at 0 s cut n0 n1; never heal", op_time=1) as cluster:
        played = await cluster.play(partial(steady, seconds=2, keys=1, reads=0))
    assert failed_count(played.ops) == len(played.ops) > 0


@pytest.mark.thorough
async def test_real_nodes_that_bring_a_deleted_value_back_get_no_clean_verdict() -> None:
    async with LocalCluster(live=True, byzantine=dict.fromkeys(["n0", "n1", "n2", "n3"], "stale")) as cluster:
        cache = await cluster.client()
        await cache.set("k", b"old")
        await cache.delete("k")
        assert await cache.get("k") == b"old"
    assert cluster.history().verdict.stale == 1
    assert list(cluster.history().faults.detail) == ["stale"] * 4


@pytest.mark.thorough
async def test_a_fault_after_a_restart_meets_the_same_calls_as_in_the_simulator() -> None:
    story = "at 0.1 s kill n0; at 0.2 s heal n0; at 0.215 s cut n1; at 0.415 s heal n1; at 0.5 s end"
    workload = partial(steady, rate=100)

    def keys_in_cut(run: Any) -> list[str]:
        (cut,) = run.faults[run.faults["kind"] == "cut"].itertuples()
        return list(run.ops[run.ops["start_us"].between(cut.start_us, cut.end_us)]["key"])

    async with LocalCluster(timeline=story) as cluster:
        met = keys_in_cut(await cluster.play(workload))
    assert len(met) > 10
    assert met == keys_in_cut(sim.run(timeline=story, workload=workload))
