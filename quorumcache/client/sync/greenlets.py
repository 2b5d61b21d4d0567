"""Lets a client's event loop run in a greenlet. That is what its thread becomes under gevent.

asyncio remembers the running loop for each thread of the system, so all other greenlets would see the client's loop.
Django would refuse their queries, and they could start no loop of their own. A fork also copies greenlets, so the loop
would go on in the child and read from the parent's sockets.
"""

import asyncio
import importlib
import selectors
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from quorumcache.driver.runtime.process import leave_to_parent, this_process


def call_after_patch(function: Callable[[], None]) -> None:
    """Call `function` when gevent has patched this process, as in a worker of gunicorn. gevent must be imported."""
    events = importlib.import_module("gevent.events")
    events.subscribers.append(lambda event: function() if isinstance(event, events.GeventDidPatchAllEvent) else None)


def new_green_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop that lets other greenlets run while it waits, and that stands still in a forked process."""
    process = this_process()

    # gevent replaces the base class, perhaps after this module was imported.
    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            ready = super().select(timeout)
            if process != this_process():
                never = threading.Event()
                leave_to_parent(never)
                never.wait()
            return ready

    return asyncio.SelectorEventLoop(Selector())


class _Switches:
    """A trace function of greenlet. It gives some greenlets a running loop of their own."""

    def __init__(self, previous: Callable[[str, Any], object] | None) -> None:
        #: For a greenlet that waits, its own loop. For the one that runs, the loop of all other greenlets.
        self.hidden: dict[object, asyncio.AbstractEventLoop | None] = {}
        self._previous = previous

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        for each in greenlets:
            if each in self.hidden:
                self.swap(each)
        if self._previous is not None:
            self._previous(event, greenlets)

    def swap(self, greenlet: object) -> None:
        loop, self.hidden[greenlet] = self.hidden.get(greenlet), asyncio._get_running_loop()
        asyncio._set_running_loop(loop)


@contextmanager
def own_running_loop() -> Iterator[None]:
    """Hide the loop that runs in the block from other greenlets, and their loop from the block."""
    greenlet = sys.modules["greenlet"]
    current = greenlet.getcurrent()
    switches = greenlet.gettrace()
    if not isinstance(switches, _Switches):
        switches = _Switches(switches)
        greenlet.settrace(switches)
    switches.swap(current)
    try:
        yield
    finally:
        switches.swap(current)
        del switches.hidden[current]
