"""The end of a run: every kind of key works with f nodes down, and what is left out shows in the summary."""

import pytest

from sim.base.record import OK
from sim.protocol.checkers.exact_repair import NoLeftovers
from sim.protocol.engine.plan import plan_of
from sim.protocol.runner import Engine
from sim.protocol.settings import SimConfig
from sim.protocol.world.reformed import ReformedNode


def played(config: SimConfig, seed: int) -> Engine:
    engine = Engine(config, seed, plan_of(config, seed))
    engine.run()
    assert not engine.record.violations
    return engine


@pytest.mark.parametrize("liars", [0, 1])
@pytest.mark.parametrize("feature", ["types", "exact", "primary"])
def test_every_key_is_written_while_f_nodes_are_down(feature: str, liars: int) -> None:
    engine = played(SimConfig(features=(feature,), operations=10, liars=liars, byzantine_writers=0), 1)
    (stopped,) = (node for node in engine.nodes if node.down)
    assert stopped.is_byzantine == bool(liars)
    since_us = engine.record.states[-1][0]
    written = {
        op.base or op.slot for op in engine.ops if op.start_us >= since_us and op.kind == "write" and op.outcome == OK
    }
    assert written >= {
        *engine.slots,
        *engine.exact_slots,
        *engine.primary_slots[:4],
        *(base for _, base in engine.keys),
    }


@pytest.mark.thorough
def test_after_an_outage_a_liar_turns_honest_and_leftovers_are_violations() -> None:
    config = SimConfig(operations=30, liars=1, features=("outage", "crash"))
    engine = played(config, 1)
    assert [type(node) for node in engine.nodes if node.is_byzantine] == [ReformedNode]
    slot = engine.exact_slots[0]
    _, *others = (node.node.slots for node in engine.nodes if slot in node.node.slots.current)
    for slots in others:
        slots._remove(slot)
    NoLeftovers(engine).reformed()
    assert "all others have forgotten" in engine.record.violations[0].text
