"""Two ways to sell a seat. Each returns whether the buyer has got it."""

import asyncio

from quorumcache import OutcomeUnknown, Unavailable


async def book_naively(seats, seat, buyer):
    """The bug: another buyer can take the seat between `get` and `set`."""
    owner = await seats.get(seat, strict=True)
    if owner is None:
        await seats.set(seat, buyer)
    return owner in (None, buyer)


async def book(seats, seat, buyer):
    """The mend: `update` reads and writes in one step. It is safe to repeat, because the seat names its owner."""
    return await seats.update(seat, lambda owner: owner or buyer) == buyer


async def insist(way, seats, seat, buyer):
    """Try to book until the cluster gives an answer."""
    while True:
        try:
            return await way(seats, seat, buyer)
        except Unavailable, OutcomeUnknown:
            await asyncio.sleep(1)
