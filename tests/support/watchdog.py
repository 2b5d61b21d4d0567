"""Ends a test process that still hangs after its test's time limit, and prints where it hangs.

pytest-timeout raises one exception in the test. That is not always enough: uvloop logs such an exception and goes on,
cleaning up may hang as well, and a blocked C call never sees it. If the watchdog ends the process, pytest-xdist
reports the test as crashed.
"""

import asyncio
import faulthandler
import gc
import os
import threading
from collections.abc import Iterator
from typing import Any, Final

from tests.support.virtual_time import REAL

#: After the time limit, a test gets this long to fail in the usual way.
GRACE_S: Final = 20.0
LOOK_S: Final = 0.5


class Watchdog:
    """Guards one test at a time. It keeps a copy of standard error, so later redirections do not hide its output."""

    def __init__(self, grace_s: float = GRACE_S) -> None:
        self._grace_s = grace_s
        self._stderr = os.dup(2)
        self._guarded: tuple[str, float] | None = None
        threading.Thread(target=self._look, name="watchdog", daemon=True).start()

    def guard(self, name: str, limit_s: float) -> None:
        """End this process unless `release` or `guard` is called within `limit_s` and the grace time."""
        self._guarded = name, REAL.monotonic() + limit_s + self._grace_s / 2
        # faulthandler's thread works even while a C call holds the interpreter lock.
        faulthandler.dump_traceback_later(limit_s + self._grace_s, file=self._stderr, exit=True)

    def release(self) -> None:
        """Stop guarding."""
        self._guarded = None
        faulthandler.cancel_dump_traceback_later()

    def _look(self) -> None:
        while True:
            REAL.sleep(LOOK_S)
            guarded = self._guarded
            if guarded is not None and REAL.monotonic() > guarded[1]:
                self._guarded = None
                os.write(self._stderr, "\n".join(["", f"{guarded[0]} hangs.", *_waiting_tasks(), ""]).encode())


def _waiting_tasks() -> Iterator[str]:
    """Yield lines that say where each unfinished task waits. The stacks of threads do not show that."""
    for task in gc.get_objects():
        if type(task) is asyncio.Task and not task.done():
            yield f"Task {task.get_name()!r} waits at:"
            awaited: Any = task.get_coro()
            while (frame := getattr(awaited, "cr_frame", None)) is not None:
                yield f"  {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
                awaited = awaited.cr_await
