"""§7, first start: a node may start for the first time long after the others."""

import random

import msgspec
import pytest

from sim.protocol import scenarios
from sim.protocol.engine.plan import plan_of
from sim.protocol.runner import Engine
from sim.protocol.settings import SimConfig


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("config", "first"), [(SimConfig(operations=80), 900_000), (scenarios.load("exact").but(operations=80), 910_000)]
)
def test_a_late_first_start_breaks_nothing(config: SimConfig, first: int) -> None:
    for seed in range(first, first + 6):
        plan = plan_of(config, seed)
        draw = random.Random(f"{seed} late")
        late = draw.choice([node for node in range(config.nodes) if node not in plan.byzantine])
        # The node is down from the start, so its disk is empty.
        until_us = draw.randint(plan.span_us // 8, plan.span_us)
        faults = ((0, "crash", late, until_us, draw.getrandbits(30)), *plan.faults)
        features = tuple(dict.fromkeys((*plan.features, "crash")))
        engine = Engine(config, seed, msgspec.structs.replace(plan, features=features, faults=faults))
        engine.run()
        assert not engine.record.violations, seed
