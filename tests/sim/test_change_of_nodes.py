"""While one node is added, removed or replaced, no call misses, and each takes under a second of virtual time.

The runs have no faults, and the time limits of a real cluster.
"""

import msgspec
import pytest

from sim.base.record import FAILED
from sim.protocol.engine.administrators import Administrators
from sim.protocol.engine.plan import plan_of
from sim.protocol.runner import Engine
from sim.protocol.settings import SimConfig

#: The seeds that are not marked as slow. In each, the joining node refuses stamps as below its floor, and a second
#: node refuses them for a moment: the key has another generation (10), the node is still sealed (14), or clients
#: compete for the key (30).
QUICK_SEEDS = (10, 14, 30)


@pytest.mark.parametrize(
    "seed", [x if x in QUICK_SEEDS else pytest.param(x, marks=pytest.mark.slow) for x in range(60)]
)
def test_no_call_misses_or_takes_a_second(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    change = ("remove", "add", "replace")[seed % 3]
    monkeypatch.setattr(Administrators, "_draft", lambda self, draw, last: (self._change(draw, change, last), change))
    config = SimConfig(
        nodes=5,
        clients=4,
        operations=300,
        keys=12,
        shards=8,
        liars=0,
        byzantine_writers=0,
        features=("epochs", ("types", "exact")[seed % 2]),
        max_skew_ms=1000,
        op_time_ms=5000,
        grace_ms=200,
    )
    plan = plan_of(config, seed)
    order = ((plan.span_us - 700_000) // 4, "epoch", 0, 0, seed)
    run = Engine(config, seed, msgspec.structs.replace(plan, faults=(order,)))
    run.run()
    assert not run.record.violations
    assert len(run.epochs.chain) == 2
    calls = [op for op in run.record.ops if op.phase == "faults"]
    assert not [
        op.detail for op in calls if op.outcome == FAILED or (op.outcome == "miss" and op.bound and not op.type)
    ]
    assert max(op.end_us - op.start_us for op in calls) < 1_000_000
