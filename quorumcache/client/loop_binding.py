"""Keeps objects that talk to a user's database from using their connections in the wrong process or event loop.

Connections and tasks belong to the loop that made them, and a forked child shares its parent's sockets. So such an
object remembers a `LoopBinding`, and starts afresh if it is called from another process or loop. It refuses to move
while its earlier loop still runs in this process. The functions here drop the old tasks, and keep a child from closing
its parent's connections. docs/reference/api.md has the rule for users.
"""

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from quorumcache.driver.runtime.process import leave_to_parent, this_process
from quorumcache.errors import Misuse


class LoopBinding(NamedTuple):
    """A process, and one of its event loops."""

    process: int
    loop: asyncio.AbstractEventLoop

    @classmethod
    def here(cls) -> LoopBinding:
        """Return the binding of the caller. Raises RuntimeError outside an event loop."""
        return cls(this_process(), asyncio.get_running_loop())

    @property
    def is_copied(self) -> bool:
        """Whether the caller's process is a fork of this one."""
        return self.process != this_process()

    def check_left(self, owner: object) -> None:
        """Raise Misuse unless `owner` may move from here to the caller's binding."""
        if not self.is_copied and self.loop.is_running():
            raise Misuse(
                f"this {type(owner).__name__} works in another event loop, which still runs: make one for each loop"
            )


def drop_task(task: asyncio.Task[Any] | None) -> None:
    """End a task of this process whose event loop does not run."""
    if task is None or task.done():
        return
    if not task.get_loop().is_closed():
        task.cancel()
        return
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    coroutine = task.get_coro()
    if coroutine is not None:
        with contextlib.suppress(RuntimeError):  # Its last steps may need the closed loop.
            coroutine.close()


def spare_in_forks(owner: object, connection: object) -> Callable[[], object]:
    """Keep a forked process from closing its copy of `connection` when it drops `owner` or exits.

    Call the result after closing the connection.
    """
    return weakref.finalize(owner, _spare, this_process(), connection)


def _spare(process: int, connection: object) -> None:
    if process != this_process():
        leave_to_parent(connection)
