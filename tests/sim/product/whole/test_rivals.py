"""Each of many writers of one key is served, and a write whose caller has left cannot win for ever."""

import pytest

from sim.product.runner import run_seed
from tests.sim.product.whole.test_drills import CALM, PLAIN

QUIET = CALM | PLAIN | {"drill": "none", "far_ms": 0, "rivals": "", "has_late_writes": False, "latency_us": 1000}
QUIET |= {"has_full_gateway": False, "fills_share": False, "dead_writers": "", "has_cut_sites": False}


@pytest.mark.parametrize("call", ["update", "lock", "transact", "mixed"])
def test_no_rival_starves_and_no_call_of_a_burst_fails(call: str) -> None:
    result = run_seed(0, "whole", **QUIET | {"rivals": call})
    assert not result.violations, result.replay
    assert "rivals" in result.verdicts


def test_a_delete_behind_another_wins_late_but_within_its_bound() -> None:
    result = run_seed(0, "whole", **QUIET | {"has_late_writes": True})
    assert not result.violations, result.replay
    assert result.counts["late writes that won after op_time"]


def test_a_full_gateway_refuses_keys_and_evicts_none() -> None:
    result = run_seed(0, "whole", **QUIET | {"has_full_gateway": True})
    assert not result.violations, result.replay
    assert "full-gateway" in result.verdicts


def test_nodes_that_crdts_have_filled_lose_none() -> None:
    result = run_seed(0, "whole", **QUIET | {"fills_share": True})
    assert not result.violations, result.replay
    assert "kept" in result.verdicts


@pytest.mark.parametrize("survivor", ["alone", "gateway", "agent", "client"])
def test_readers_without_rights_miss_nothing_after_writers_have_died(survivor: str) -> None:
    result = run_seed(0, "whole", **QUIET | {"dead_writers": survivor})
    assert not result.violations, result.replay
    assert result.counts["deaths before a release"]
