"""Tells the exception of a signal's handler from an error of the code that it has interrupted.

A `SyncClient` may decode a value in the caller's thread. Celery's soft time limit is an ordinary exception there, and
must not count as a value that cannot be read.
"""

from __future__ import annotations

import signal
import traceback


def is_interrupt(error: BaseException) -> bool:
    """Return whether a function or method that is set as a signal's handler has raised `error`."""
    handlers = (signal.getsignal(number) for number in signal.valid_signals())
    codes = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))
