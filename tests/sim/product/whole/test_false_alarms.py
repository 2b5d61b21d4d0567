"""Runs of `whole` in which the product is right, and a checker once disturbed or misjudged it."""

from typing import Any

import pytest

from sim.product.plan import NO_HINTS_MS
from sim.product.runner import run_seed


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("seed", "settings", "verdict"),
    [
        pytest.param(32001, {"focus": "exact", "stray_share": 0.1}, "copies", id="its reads starve a copy's listing"),
        pytest.param(31009, {"route": "agent", "stray_share": 1}, "rest", id="agents start again during the rest"),
        pytest.param(215737238, {}, "model", id="a paused agent sends a write with a time to live late"),
    ],
)
def test_a_checker_raises_no_false_alarm(seed: int, settings: dict[str, Any], verdict: str) -> None:
    result = run_seed(seed, "whole", hints_from_ms=NO_HINTS_MS, **settings)
    assert not result.violations
    assert verdict in result.verdicts
