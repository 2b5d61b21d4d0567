"""A near liar fails no call, even if the correct node that has to complete each quorum is far away."""

from typing import Any

import pytest

import sim
from sim.product.runner import run_seed
from tests.sim.product.whole.test_drills import CALM, PLAIN


@pytest.mark.parametrize("far_ms", [120, 400])
def test_no_call_fails_beside_a_near_liar_and_a_far_node(far_ms: int) -> None:
    result = run_seed(0, "whole", **CALM | PLAIN | {"drill": "none", "far_ms": far_ms})
    assert not result.violations, result.replay
    assert "near-liar" in result.verdicts


def test_a_new_client_finds_a_key_that_a_near_liar_hides_before_its_patience_ends() -> None:
    async def program(cluster: Any) -> int:
        await (await cluster.client()).counter("hits").add()
        late = await cluster.client()
        await late.namespace("counters", timeout=2).counter("hits").add()
        return await late.counter("hits").value()

    places = {"places": ["near", "near", "near", "far"], "client_places": ["here"]}
    latencies = {("here", "near"): 2, ("here", "far"): 300, ("near", "far"): 300}
    assert sim.check(program, [0], faults=0, lies={"n0": "withholds-values"}, latencies=latencies, **places) == [2]
