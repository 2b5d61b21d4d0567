"""A near liar fails no call, even if the correct node that has to complete each quorum is far away."""

import pytest

from sim.product.runner import run_seed
from tests.sim.product.whole.test_drills import CALM, PLAIN


@pytest.mark.parametrize("far_ms", [120, 400])
def test_no_call_fails_beside_a_near_liar_and_a_far_node(far_ms: int) -> None:
    result = run_seed(0, "whole", **CALM | PLAIN | {"drill": "none", "far_ms": far_ms})
    assert not result.violations, result.replay
    assert "near-liar" in result.verdicts
