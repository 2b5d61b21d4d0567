"""Asks the nodes how much room an exact namespace has."""

from __future__ import annotations

from quorumcache.core.client.outcome import Room
from quorumcache.core.client.room import RoomQuestion
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.engine import now_us


async def room_of(space: Operations) -> Room | None:
    """Return the room of the namespace, or None if too few nodes tell it. Raises Misuse if the client is closed."""
    engine = await space.open()
    future = await engine.place()
    engine.core.schedule(RoomQuestion(engine.core, space.namespace.encode(), future, now_us()))
    engine.kick()
    outcome = await future
    return outcome if isinstance(outcome, Room) else None
