"""Asks the nodes how much room an exact namespace has."""

from quorumcache.core.client.outcome import Room
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.requests import (
    AskRoom,
)


async def room_of(space: Operations) -> Room | None:
    """Return the room of the namespace, or None if too few nodes tell it. Raises Misuse if the client is closed."""
    engine = await space.open()
    await engine.take_place()
    outcome = await engine.start(AskRoom(space.namespace.encode()))
    return outcome if isinstance(outcome, Room) else None
