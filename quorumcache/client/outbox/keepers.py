"""The tasks in which one process keeps the copies of an outbox."""

import asyncio
import logging
from typing import Final

from quorumcache.client.loop_binding import drop_task
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.client.outbox.keeper import Keeper
from quorumcache.client.outbox.prefixes import Prefix
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.scopes.scope import context_without_scope
from quorumcache.errors import QuorumCacheError

_log: Final = logging.getLogger("quorumcache.outbox")


class Keepers:
    """Runs a `Keeper` for each prefix in `wanted`, which has its `bytes_max`. Others may add to that dict."""

    def __init__(self, file: OutboxFile, operations: Operations, wanted: dict[Prefix, int]) -> None:
        self._file = file
        self._operations = operations
        self._wanted = wanted
        self._running: dict[Prefix, tuple[Keeper, asyncio.Task[None]]] = {}
        self._warned: set[str] = set()

    @property
    def are_running(self) -> bool:
        """Whether each prefix has its task."""
        return len(self._running) == len(self._wanted)

    @property
    def problem(self) -> str:
        """Why this process could not renew a copy, or ""."""
        return next((keeper.problem for keeper, _ in list(self._running.values()) if keeper.problem), "")

    def start(self) -> None:
        """Start the missing tasks in the running event loop."""
        for place, bytes_max in () if self.are_running else list(self._wanted.items()):
            if place not in self._running:
                keeper = Keeper(self._file, self._operations, place, bytes_max, self._warned)
                task = asyncio.create_task(keeper.run(), name="keeping a copy", context=context_without_scope())
                self._running[place] = keeper, task

    async def stop(self) -> None:
        """End the tasks, and leave their prefixes to other processes."""
        running, self._running = list(self._running.values()), {}
        for _, task in running:
            task.cancel()
        for keeper, task in running:
            await asyncio.wait([task])
            try:
                await keeper.resign()
            except QuorumCacheError as error:
                _log.warning("the next process has to wait before it renews a copy: %s", error)

    def abandon(self) -> None:
        """End the tasks of an event loop that no longer runs."""
        while self._running:
            drop_task(self._running.popitem()[1][1])
