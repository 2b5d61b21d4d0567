"""Lets sessions that queue for a time slice share one transaction of storage.

A session leaves its changes unwritten only while another session of its key waits. The last one writes for all, so a
lone caller is never delayed. Reads join a group too, because their replies may show its changes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from quorumcache.core.messages import Request

#: A group is written after this time, even if sessions still wait.
GROUP_S_MAX: Final = 0.01
#: The limit of the requests and replies that wait in a group. Their values cannot leave memory until they are written.
GROUP_BYTES_MAX: Final = 64 << 10

#: The result of `Responder.stored` (answers.py).
Stored = Awaitable[None] | bool


class GroupCommit:
    """The sessions whose replies wait for the next transaction.

    `store` writes the node's changes. The node has to call `end` after each attempt to write them, whatever caused it.
    """

    def __init__(self, has_changes: Callable[[], bool], store: Callable[[], object]) -> None:
        self._has_changes = has_changes
        self._store = store
        self._members: list[tuple[Sequence[Request], asyncio.Future[Stored]]] = []
        self._size_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def join(self, answered: Sequence[Request], size_bytes: int) -> asyncio.Future[Stored] | None:
        """Return a future for the result of storing `answered`, or None if the caller has to store at once."""
        if not self._has_changes() or self._size_bytes + size_bytes > GROUP_BYTES_MAX:
            return None
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._timer = loop.call_later(GROUP_S_MAX, self.write)
        self._size_bytes += size_bytes
        self._members.append((answered, written := loop.create_future()))
        return written

    def write(self) -> None:
        """Write the group at once, if there is one."""
        if self._members:
            self._store()

    def end(self, result_for: Callable[[Sequence[Request]], Stored]) -> None:
        """Give each session the result for its requests."""
        if self._timer is None:
            return
        self._timer.cancel()
        members = self._members
        self._members = []
        self._size_bytes = 0
        self._timer = None
        for answered, written in members:
            if not written.cancelled():
                written.set_result(result_for(answered))
