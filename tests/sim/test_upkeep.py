"""The simulator covers anti-entropy, values on disk and rolling restarts, and finds violations there."""

import pytest

from quorumcache.core.model import slot_of
from sim.base.record import MESSAGE_KINDS, MISS
from sim.protocol import scenarios
from sim.protocol.checkers.node_convergence import NodeConvergence
from sim.protocol.checkers.rolling_restart import Lasting, LastingKeys
from sim.protocol.engine import final_phase
from sim.protocol.engine.plan import plan_of
from sim.protocol.results import run
from sim.protocol.runner import Engine
from sim.protocol.settings import SimConfig


def engine_of(seed: int, **settings: object) -> Engine:
    config = SimConfig().but(operations=60, **settings)
    return Engine(config, seed, plan_of(config, seed))


def test_a_rolling_restart_restarts_every_node_once_and_all_recover() -> None:
    config = scenarios.load("rolling_restart").but(operations=60)
    engine = Engine(config, 2, plan_of(config, 2))
    assert not engine.excuses["lasting"]
    engine.run()
    assert not engine.record.violations
    assert [node.restart_count for node in engine.nodes] == [1] * 4
    assert not any(shard.recovering for node in engine.nodes for shard in node.node.slots.shards)


def test_nodes_compare_shards_and_take_what_they_lack() -> None:
    found = run(SimConfig().but(operations=60, features=["repair", "loss"]), 4)
    assert not found.violations
    kinds = {MESSAGE_KINDS[row[4]] for row in found.messages}
    assert {"ShardSums", "ShardSumsReply", "ShardList", "ShardListReply"} <= kinds


def test_values_leave_memory_and_are_fetched() -> None:
    engine = engine_of(3, features=["cold"], liars=0)
    engine.run()
    assert not engine.record.violations
    assert any(not stored.salted for node in engine.nodes for _, stored in node.node.slots)


def test_a_node_that_is_behind_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(final_phase, "with_fewer_nodes", lambda cluster: None)
    engine = engine_of(1, features=["repair"], liars=0, byzantine_writers=0)
    engine.run()
    assert not engine.record.violations
    node = engine.nodes[1].node
    slot = next(slot for slot in engine.slots if slot in node.slots.current)
    node.slots._remove(slot)
    NodeConvergence(engine).healed()
    assert "nothing" in engine.record.violations[0].text


def test_a_write_lost_in_a_rolling_restart_is_a_violation() -> None:
    engine = engine_of(1, features=["rolling"], liars=0, byzantine_writers=0)
    engine.run()
    assert not engine.record.violations
    checker = Lasting(engine)
    written = next(op for op in engine.ops if op.kind == "write" and op.outcome == "ok" and not op.type)
    read = next(op for op in engine.ops if op.kind == "read" and op.phase == "final" and op.slot == written.slot)
    checker.ended(written)
    read.outcome = MISS
    checker.ended(read)
    assert "lasting" in {violation.checker for violation in engine.record.violations}


def test_a_key_that_changes_its_generation_is_a_violation() -> None:
    """A key with fields must not change its generation unless somebody ended the first one."""
    engine = engine_of(1, features=["types"], liars=0, byzantine_writers=0)
    engine.run()
    assert not engine.record.violations
    checker = LastingKeys(engine)
    op = next(op for op in engine.ops if (op.kind, op.outcome) == ("write", "ok") and op.generation)
    op.base = slot_of(op.type.encode(), b"a key that nobody deletes")
    checker.ended(op)
    assert not engine.record.violations
    op.generation = b"\x7f" * 48
    checker.ended(op)
    assert [violation.checker for violation in engine.record.violations] == ["lasting keys"]
