"""The threads of a simulated program. Each runs only while the simulation waits for it."""

import asyncio
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any, Final

#: The program may compute or block for this much real time without an await or a sleep.
BLOCKED_S_MAX: Final = 20.0
#: After Ctrl-C, a running thread gets this much real time to reach its next sleep.
_INTERRUPTED_S_MAX: Final = 1.0
_THIS_THREAD: Final = threading.local()


def running_worker() -> Worker | None:
    """Return the calling thread if it runs a function of a simulated program."""
    return getattr(_THIS_THREAD, "worker", None)


class Worker(threading.Thread):
    """Runs `function` and sets `future`. `on_blocked` is called if the thread neither ends nor sleeps."""

    def __init__(
        self, future: asyncio.Future[Any], function: Callable[[], object], on_blocked: Callable[[Worker], None]
    ) -> None:
        super().__init__(name="simulated thread", daemon=True)
        self.loop = future.get_loop()
        self._future = future
        self._function = function
        self._on_blocked = on_blocked
        # Queues, because Ctrl-C can leave a signal untaken, and a lock cannot be released twice.
        self._may_run = SimpleQueue[None]()
        self._has_yielded = SimpleQueue[None]()
        self._is_asleep = self._must_end = self._is_done = False

    def step(self) -> None:
        """Let the thread run until it sleeps or ends."""
        is_new = self.ident is None and not (self._must_end or self._future.cancelled())
        if not (self._is_asleep or is_new):
            return
        try:
            if is_new:
                self._start_really()
            else:
                self._is_asleep = False
                self._may_run.put(None)
            has_yielded = self._wait_for_yield(BLOCKED_S_MAX)
        except KeyboardInterrupt:
            self._wait_for_yield(_INTERRUPTED_S_MAX)  # The run can be unwound only while this thread sleeps.
            raise
        if not has_yielded:
            self._on_blocked(self)
        elif self._is_done:
            self.join()

    def _wait_for_yield(self, timeout_s: float) -> bool:
        """Wait on real time until the thread sleeps or ends, and return whether it does."""
        try:
            while not (self._is_asleep or self._is_done):
                self._has_yielded.get(timeout=timeout_s)
        except Empty:
            return False
        return True

    def end(self) -> None:
        """Unwind the thread if it sleeps."""
        self._must_end = True
        self.step()

    def sleep(self, seconds: float, is_over: Callable[[], bool] = bool) -> None:
        """Sleep on virtual time, unless a `step` finds `is_over` true before. Call this in the thread."""
        has_rung = False

        def wake() -> None:
            nonlocal has_rung
            has_rung = True
            self.step()

        timer = self.loop.call_later(seconds, wake)
        self.wait_until(lambda: has_rung or is_over())
        timer.cancel()

    def wait_until(self, is_over: Callable[[], bool]) -> None:
        """Let the simulation go on until a `step` finds `is_over` true. Call this in the thread."""
        while not (self._must_end or is_over()):
            self._is_asleep = True
            self._has_yielded.put(None)
            self._may_run.get()
        if self._must_end:
            raise asyncio.CancelledError

    def _start_really(self) -> None:
        """Start the thread from outside the program, because `start` waits for an event on real time."""
        loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        try:
            self.start()
        finally:
            asyncio._set_running_loop(loop)

    def run(self) -> None:
        _THIS_THREAD.worker = self
        asyncio.set_event_loop(self.loop)  # A program may be a plain function that returns `asyncio.gather(...)`.
        try:
            result = self._function()
        except BaseException as error:  # noqa: BLE001 - the future takes it
            if not self._future.done():
                self._future.set_exception(RuntimeError(error) if isinstance(error, StopIteration) else error)
        else:
            if not self._future.done():
                self._future.set_result(result)
        finally:
            self._is_done, _THIS_THREAD.worker = True, None
            self._has_yielded.put(None)
