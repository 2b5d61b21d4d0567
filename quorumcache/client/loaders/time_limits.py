"""Recognizes the exception with which a task queue ends a job. A cached value must never hide it."""

from __future__ import annotations

from typing import Final

from quorumcache.driver.values.interrupts import is_interrupt

#: The classes of Celery and RQ. Some of their workers raise them without a signal.
_NAMES: Final = frozenset(("SoftTimeLimitExceeded", "JobTimeoutException"))


def is_time_limit(error: BaseException) -> bool:
    """Return whether `error` is a job's time limit, or comes from a signal's handler. A library may have wrapped it."""
    seen: set[int] = set()
    left: list[BaseException | None] = [error]
    while left:
        if (each := left.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        if type(each).__name__ in _NAMES or is_interrupt(each):
            return True
        left += [each.__cause__, each.__context__, *(each.exceptions if isinstance(each, BaseExceptionGroup) else ())]
    return False
