"""A long run saves memory: it checks and forgets old operations, and makes its random plan one part at a time."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import sim
from sim.base.record import MISS, OK, PENDING, Op
from sim.protocol.checkers.integrity import Integrity
from sim.protocol.checkers.linearizability import NO_VALUE, Event, Linearizability, search
from sim.protocol.engine import plan
from sim.protocol.mutants import applied
from sim.protocol.results import run
from sim.protocol.settings import BadSetting, SimConfig
from tests.sim.sim_views import View

LONG = SimConfig(operations=300, operations_kept=100)


def test_operations_that_are_over_are_forgotten_and_counted() -> None:
    found = run(LONG, 3)
    assert not found.violations
    assert found.op_count > 300
    assert len(found.ops) <= 101
    assert [op.id for op in found.ops] == sorted(op.id for op in found.ops)


@pytest.mark.thorough
def test_forgetting_does_not_change_what_happens() -> None:
    """Forgetting changes only the digest, because a long run hashes forgotten operations in another order."""
    whole, short = run(LONG.but(operations_kept=100_000), 3), run(LONG, 3)
    kept = {op.id: op.row() for op in whole.ops}
    assert all(kept[op.id] == op.row() for op in short.ops)
    assert (whole.message_count, whole.end_us, whole.op_count) == (short.message_count, short.end_us, short.op_count)
    assert short.digest == run(LONG, 3).digest


@pytest.mark.thorough
@pytest.mark.parametrize("mutant", ["no-write-back", "commit-older", "quorum-2f"])
def test_long_runs_catch_mutants(mutant: str) -> None:
    """Long runs still find violations."""
    with applied(mutant):
        assert any(run(LONG, seed).violations for seed in range(10))


def test_a_long_run_draws_its_steps_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A long run plans `STRETCH` operations at a time. It still plays all operations, and can be repeated."""
    monkeypatch.setattr(plan, "STRETCH", 60)
    found = run(SimConfig(), 3)
    assert not found.violations
    assert sum(len(ops) for _, _, _, ops in found.plan.steps) == 60
    assert found.plan.later == 140
    assert sum(op.phase == "faults" for op in found.ops) == 200
    assert found.digest == run(SimConfig(), 3).digest


def test_asking_for_a_forgotten_operation_gets_a_clear_error() -> None:
    study = sim.run(LONG, 3)
    with pytest.raises(BadSetting, match="operation 0 was dropped"):
        study.plot_messages(0)
    assert len(study.ops) == len(study.raw.ops)


def test_a_limit_too_low_gets_a_clear_error() -> None:
    with pytest.raises(BadSetting, match="operations_kept = 5"):
        SimConfig(operations_kept=5)


def test_reading_a_forgotten_write_is_no_violation() -> None:
    """A read may return the value of a forgotten write, but not a value that nobody wrote."""
    view = View()
    write = view.op("write", 0, 10, b"0 by 0", time=1)
    checker = Integrity(view)  # type: ignore[arg-type]
    checker.started(write)
    checker.forgetting([write])
    checker.ended(view.op("read", 20, 30, b"0 by 0", time=1))
    assert not view.violations
    checker.ended(view.op("read", 20, 30, b"77 by 0", time=1))
    assert "never wrote" in view.violations[0]


@st.composite
def registers(draw: st.DrawFn) -> list[dict[str, Any]]:
    """Draw a linearizable history. Each operation takes effect at one moment between its start and its end."""
    found = []
    value = NO_VALUE
    for number in range(draw(st.integers(6, 24))):
        point = 10 * number
        times = {"start": point - draw(st.integers(0, 60)), "end": point + draw(st.integers(0, 60))}
        kind = draw(st.sampled_from(["read", "read", "write", "delete"]))
        if kind == "write":
            value = b"%d by 0" % number
            found.append({"kind": kind, "value": value, "time": number + 1, **times})
        elif kind == "delete":
            value = NO_VALUE
            found.append({"kind": kind, "time": number + 1, **times})
        elif value == NO_VALUE:
            found.append({"kind": kind, "outcome": MISS, "proven": True, **times})
        else:
            found.append({"kind": kind, "value": value, "time": number, **times})
    return sorted(found, key=lambda op: op["start"])


@given(registers(), st.integers(2, 8))
def test_checking_in_windows_reports_no_false_violation(ops: list[dict[str, Any]], window: int) -> None:
    """A linearizable history passes if it is checked in windows."""
    view = View()
    checker = Linearizability(view)  # type: ignore[arg-type]
    ends: list[tuple[Op, int, str]] = []

    def end_those_until(now: int) -> None:
        for op, end, outcome in ends:
            if end <= now:
                op.end_us, op.outcome = end, outcome
        ends[:] = [each for each in ends if each[1] > now]

    for more in ops:
        end_those_until(more["start"])
        end, outcome = more.pop("end"), more.pop("outcome", OK)
        op = view.op(more.pop("kind"), more.pop("start"), None, more.pop("value", b""), PENDING, **more)
        ends.append((op, end, outcome))
        if len(view.ops) > window:
            leaving = [op for op in view.ops[: len(view.ops) // 2] if op.outcome != PENDING]
            checker.forgetting(leaving)
            view.ops[:] = [op for op in view.ops if op not in leaving]
    end_those_until(10**9)
    checker.finished()
    assert not view.violations


def test_a_violation_within_a_window_is_found() -> None:
    view = View()
    checker = Linearizability(view)  # type: ignore[arg-type]
    for number in range(10):
        view.op("write", 100 * number, 100 * number + 10, b"%d by 0" % number, time=number + 1)
        view.op("read", 100 * number + 20, 100 * number + 30, b"%d by 0" % number, time=number + 1)
        if number == 6:
            checker.forgetting(view.ops[:6])
            del view.ops[:6]
    assert not view.violations
    view.op("read", 2000, 2010, b"8 by 0", time=9)
    checker.finished()
    assert "no order explains" in view.violations[0]


def test_a_long_history_with_deletes_is_searched_in_little_memory() -> None:
    """The search's memory for one state does not grow with the history. The test takes about a second."""
    history = []
    for at in range(0, 30_000, 10):
        history += [Event(at, at + 1, True, b"%d" % at), Event(at + 2, at + 3, True, NO_VALUE)]
        history += [Event(at + 4, at + 5, False, NO_VALUE)]
    assert search(history) is True
    assert search([*history, Event(40_000, 40_001, False, b"0")]) is False
