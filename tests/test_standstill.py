"""A failed test is skipped only if the whole machine paused (a standstill), and that pause explains the error."""

from __future__ import annotations

from quorumcache.errors import InvalidProof, OutcomeUnknown, Unavailable
from tests.support.standstill import JUMP_S, Watch, is_excused


class ResponseError(Exception):
    """Has the same name as the error class of redis-py."""


def test_a_standstill_excuses_only_timeouts() -> None:
    late = (Unavailable("x"), OutcomeUnknown("x"), ResponseError("OUTCOMEUNKNOWN it was sent"))
    assert all(is_excused(error, JUMP_S) for error in late)
    assert is_excused(ExceptionGroup("all", list(late)), JUMP_S)
    assert not any(is_excused(error, JUMP_S / 2) for error in late)
    wrong = (AssertionError("1 == 2"), InvalidProof("x"), ResponseError("WRONGTYPE"), Exception("UNAVAILABLE"))
    assert not any(is_excused(error, 100.0) for error in wrong)
    assert not is_excused(ExceptionGroup("some", [*late, AssertionError()]), 100.0)


def test_a_standstill_is_reported_once() -> None:
    watch = Watch()
    watch.stop()
    watch._longest_s = 1.5
    assert [watch.longest_s(), watch.longest_s()] == [1.5, 0.0]
