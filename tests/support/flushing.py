"""Waits for a queue or an outbox in the tests that look at its dead letters afterwards."""

from contextlib import suppress
from typing import Any

from quorumcache import DeadLettered, WriteBehind


async def drained(queue: Any, timeout: float | None = None) -> Any:
    """Do `flush`, and accept dead letters. Return the status."""
    with suppress(DeadLettered):
        await queue.flush(timeout)
    return queue.status if isinstance(queue, WriteBehind) else await queue.status()
