"""The simulator covers mode `primary` (§10), and its checkers find violations there."""

from collections.abc import Iterator

import pytest

from quorumcache.core import messages as m
from sim.base.record import FAILED, MESSAGE_KINDS, MISS, UNKNOWN, Op
from sim.protocol.checkers.primary_convergence import PrimaryConvergence
from sim.protocol.checkers.primary_durability import PrimaryDurability
from sim.protocol.checkers.primary_forwarding import Forwarded
from sim.protocol.checkers.primary_freshness import PrimaryFreshness
from sim.protocol.checkers.primary_integrity import PrimaryIntegrity
from sim.protocol.checkers.primary_liveness import PrimaryLiveness
from sim.protocol.engine import final_phase
from sim.protocol.engine.plan import plan_of
from sim.protocol.results import run
from sim.protocol.runner import Engine
from sim.protocol.settings import SimConfig

CONFIG = SimConfig().but(operations=60, features=["primary", "repair"], liars=0, byzantine_writers=0)


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    """Yield a finished run without violations and Byzantine processes. The test must then cause a violation."""
    monkeypatch.setattr(final_phase, "with_fewer_nodes", lambda cluster: None)
    engine = Engine(CONFIG, 3, plan_of(CONFIG, 3))
    engine.run()
    assert not engine.record.violations
    yield engine
    assert engine.record.violations


def last(engine: Engine, kind: str) -> Op:
    return next(op for op in reversed(engine.ops) if op.primary and op.kind == kind and op.outcome == "ok")


def test_writes_of_mode_primary_are_forwarded_and_read() -> None:
    found = run(SimConfig().but(operations=60, features=["primary", "loss"]), 4)
    assert not found.violations
    assert {"Put", "PutReply", "Forward", "ForwardReply", "Get", "GetReply"} <= {
        MESSAGE_KINDS[row[4]] for row in found.messages
    }


def test_only_some_plans_have_the_feature_primary() -> None:
    """The feature `primary` is used only if it is set, or in some of the seeds that draw their features."""
    config = SimConfig().but(features=["loss", "crash"])
    assert plan_of(config, 1).primary_keys == 0
    assert "primary" not in plan_of(config, 1).features
    drawn = sum("primary" in plan_of(SimConfig().but(operations=1), seed).features for seed in range(100))
    assert 10 <= drawn <= 35


def test_a_forged_value_is_a_violation(engine: Engine) -> None:
    checker, read = PrimaryIntegrity(engine), last(engine, "read")
    checker.ended(read)
    assert "never wrote" in engine.record.violations[0].text


def test_an_entry_that_nobody_signed_is_a_violation(engine: Engine) -> None:
    PrimaryIntegrity(engine).quieted()
    assert "never signed" in engine.record.violations[0].text


def test_a_value_of_a_failed_write_is_a_violation(engine: Engine) -> None:
    checker, write = PrimaryIntegrity(engine), last(engine, "write")
    checker.started(write)
    checker.ended(next(op for op in engine.ops if op.kind == "read" and op.value == write.value))
    write.outcome = FAILED
    checker.ended(write)
    assert "failed for certain" in engine.record.violations[0].text


def test_too_few_copies_are_a_violation(engine: Engine) -> None:
    checker, write = PrimaryDurability(engine), last(engine, "write")
    checker.started(write)
    for node in engine.nodes:
        node.node.slots._remove(write.slot)
    checker.ended(write)
    assert "was acknowledged for" in engine.record.violations[0].text


def test_a_dropped_acknowledged_write_is_a_violation(engine: Engine) -> None:
    checker, write = PrimaryDurability(engine), last(engine, "write")
    checker.started(write)
    checker.ended(write)
    engine.nodes[2].node.slots._remove(write.slot)
    checker.healed()
    assert "which lost nothing" in engine.record.violations[0].text


def test_a_write_that_was_not_forwarded_is_a_violation(engine: Engine) -> None:
    write = last(engine, "write")
    stored = engine.nodes[0].node.slots.current[write.slot]
    put = m.Put(1, b"", b"", write.writer, b"", [stored.header], [stored.salted], True)
    checker = Forwarded(engine)
    checker.took(engine.nodes[0], put, m.PutReply(1, 0, b"\0", []))
    checker.ended(write)
    checker.healed()
    assert "never forwarded" in engine.record.violations.pop().text  # Anti-entropy does not count.
    for node in engine.nodes:
        checker.served(node, put, m.PutReply(1, 0, b"\0", []))
    checker.healed()
    assert not engine.record.violations
    engine.nodes[1].node.slots._remove(write.slot)
    checker.healed()
    assert "had to forward" in engine.record.violations[0].text


def test_a_write_without_a_forwarding_node_is_a_violation(engine: Engine) -> None:
    Forwarded(engine).ended(last(engine, "write"))
    assert "nobody was asked" in engine.record.violations[0].text


def test_nodes_that_differ_are_a_violation(engine: Engine) -> None:
    checker = PrimaryConvergence(engine)
    checker.quieted()
    engine.nodes[1].node.slots._remove(last(engine, "write").slot)
    checker.healed()
    assert "nothing" in engine.record.violations[0].text


@pytest.mark.parametrize("kind", ["older", "miss"])
def test_a_stale_read_is_a_violation(engine: Engine, kind: str) -> None:
    checker, write, read = PrimaryFreshness(engine), last(engine, "write"), last(engine, "read")
    read.slot, read.phase = write.slot, write.phase
    checker.started(write)
    checker.ended(write)
    checker.started(read)
    if kind == "miss":
        read.outcome = MISS
    else:
        read.stamp = bytes(40)
    checker.ended(read)
    assert engine.record.violations[0].checker == "freshness of primary"


def test_a_late_or_needlessly_failed_operation_is_a_violation(engine: Engine) -> None:
    """An operation must not fail without a fault, or take too long."""
    checker, write = PrimaryLiveness(engine), last(engine, "write")
    write.outcome = UNKNOWN
    checker.ended(write)
    write.end_us = write.start_us + 3 * engine.op_time_us
    checker.ended(write)
    told = [violation.text for violation in engine.record.violations]
    assert "failed although" in told[0]
    assert "are allowed" in told[1]
