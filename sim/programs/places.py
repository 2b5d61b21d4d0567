"""Finds the user's own lines in stacks, tracebacks and waiting tasks."""

import asyncio
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from pathlib import Path
from types import FrameType
from typing import Any, Final

_NOT_THE_USERS: Final = frozenset({"quorumcache", "sim", *sys.stdlib_module_names})
#: The user's lines in the thread that waits for the running task.
BLOCKED_LINES: Final[ContextVar[tuple[str, ...]]] = ContextVar("blocked lines", default=())
Frames = Iterable[tuple[FrameType, int]]


def is_users(module_name: str) -> bool:
    """Return whether a module is neither ours nor Python's."""
    return module_name.partition(".")[0] not in _NOT_THE_USERS


def own_lines(frames: Frames) -> traceback.StackSummary:
    """Return the frames that run the user's code."""
    own = (each for each in frames if is_users(each[0].f_globals.get("__name__", "")))
    return traceback.StackSummary.extract(own, lookup_lines=False)


def calling_lines() -> tuple[str, ...]:
    """Return the user's files and lines in the running task or its caller's thread, innermost first."""
    found = []
    for frame, line in traceback.walk_stack(sys._getframe()):
        if frame.f_code is asyncio.Handle._run.__code__:
            break
        if is_users(frame.f_globals.get("__name__", "")):
            found.append(f"{Path(frame.f_code.co_filename).name}:{line}")
    return tuple(found) or BLOCKED_LINES.get()


def place_of(waiting: asyncio.Task[Any] | threading.Thread) -> str:
    """Return the user's lines in which a task or thread waits, as in a traceback."""
    if isinstance(waiting, asyncio.Task):
        return "".join(own_lines(_awaiting(waiting.get_coro())).format())
    frame = sys._current_frames().get(waiting.ident or 0) if waiting.is_alive() else None
    return "".join(own_lines(traceback.walk_stack(frame)).format()[::-1]) if frame else ""


def _awaiting(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame, frame.f_lineno
        coroutine = coroutine.cr_await
