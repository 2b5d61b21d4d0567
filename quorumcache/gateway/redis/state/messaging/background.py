"""Tasks that repeat one step until they are stopped, and survive errors of the cluster."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from quorumcache.driver.flow.call_queue import unrefused
from quorumcache.errors import QuorumCacheError

_RETRY_S: Final = 1.0

log: Final = logging.getLogger("quorumcache.gateway")


class BackgroundTasks:
    """A set of such tasks. Each name says what the task does, and completes "the gateway cannot ..." in the log."""

    def __init__(self) -> None:
        self.tasks: dict[str, asyncio.Task[None]] = {}

    def repeat(self, name: str, step: Callable[[], Awaitable[None]]) -> None:
        """Start to repeat `step`, unless a task of this name runs."""
        if name not in self.tasks:
            with unrefused():  # These tasks carry messages that their senders take for sent.
                self.tasks[name] = asyncio.create_task(_repeat(name, step), name=name)

    async def stop(self) -> None:
        """Stop all tasks."""
        tasks = self.tasks.values()
        self.tasks = {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def wait_for(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait until `event` is set or the time is over. Return whether it is set."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False


async def _repeat(name: str, step: Callable[[], Awaitable[None]]) -> None:
    is_failing = False
    while True:
        try:
            await step()
            is_failing = False
        except Exception as error:
            if not is_failing:
                is_bug = not isinstance(error, QuorumCacheError)
                log.warning("the gateway cannot %s, and keeps trying: %s", name, error, exc_info=is_bug)
            is_failing = True
            await asyncio.sleep(_RETRY_S)
