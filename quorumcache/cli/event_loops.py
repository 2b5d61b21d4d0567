"""Runs event loops for commands, and ends long-running commands in an orderly way on SIGINT and SIGTERM."""

import asyncio
import contextlib
import os
import signal
import sys
import threading
from collections.abc import Coroutine, Iterator
from types import FrameType
from typing import Any, Final

from quorumcache.net.loop_errors import ignore_closed_connections
from quorumcache.net.serving.open_files import raise_open_files_limit

PIPE_POLL_S: Final = 0.2


def words_of(problem: OSError) -> str:
    """Return the operating system's reason for an error, without the text that asyncio adds."""
    return os.strerror(problem.errno) if problem.errno is not None and problem.errno > 0 else str(problem)


def run_loop[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to its end, on uvloop if the platform has it."""
    if sys.platform == "win32":
        return asyncio.run(main)
    import uvloop

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(ignore_closed_connections)
        return runner.run(main)


@contextlib.contextmanager
def sigterm_as_interrupt() -> Iterator[None]:
    """Treat SIGTERM as Ctrl-C within the block, also in a job in the background, which ignores SIGINT."""

    def interrupt(_number: int, frame: FrameType | None) -> None:
        handler = signal.getsignal(signal.SIGINT)  # That of a running event loop cancels its task.
        (handler if callable(handler) else signal.default_int_handler)(signal.SIGINT, frame)

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def end_of_service(*, with_stdin: bool = False, is_interactive: bool = False) -> asyncio.Event:
    """Return an event that is set when the process gets SIGINT or SIGTERM.

    With `with_stdin`, it is also set when standard input ends. Use that for a child process whose standard input is a
    pipe from its parent. The pipe closes when the parent ends, even if the parent is killed.

    Tools send SIGHUP to ask a service to reload, so the process ignores it, or uses `service.on_hangup`.
    But if the process logs to a terminal or `is_interactive`, SIGHUP means that its user has left, and still ends it.
    """
    if sys.platform != "win32" and not (is_interactive or os.isatty(2)):
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    raise_open_files_limit()
    end = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        if sys.platform == "win32":
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(end.set))
        else:
            loop.add_signal_handler(number, end.set)
    if with_stdin:
        _set_when_pipe_ends(sys.stdin.fileno(), end)
    return end


def _set_when_pipe_ends(descriptor: int, end: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        import _winapi
        import msvcrt

        # The event loop of Windows cannot wait for such a pipe.
        def look() -> None:
            try:
                _winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))
            except OSError:
                end.set()
            else:
                loop.call_later(PIPE_POLL_S, look)

        look()
    else:

        def read() -> None:
            if not os.read(descriptor, 4096):
                loop.remove_reader(descriptor)
                end.set()

        loop.add_reader(descriptor, read)
