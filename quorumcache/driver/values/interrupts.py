"""Tells the exception of a signal's handler from an error of the code that it has interrupted.

A `SyncClient` may decode a value in the caller's thread. Celery's soft time limit is an ordinary exception there, and
must not count as a value that cannot be read.
"""

import signal
import traceback
from typing import Final

#: The time limits of Celery and RQ. Some of their workers raise them without a signal.
_NAMES: Final = frozenset(("SoftTimeLimitExceeded", "JobTimeoutException"))


def is_interrupt(error: BaseException) -> bool:
    """Return whether a function or method that is set as a signal's handler has raised `error`."""
    handlers = (signal.getsignal(number) for number in signal.valid_signals())
    codes = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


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
