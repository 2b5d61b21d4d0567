"""Lets clients that wait for one key at different gateways take turns.

Each gateway writes a *ticket* to a hidden record of the key. The ticket says when the gateway's oldest client began to
wait. A gateway leaves items to one with an older ticket, but only for `TURN_US_MAX`, because the other gateway may have
crashed. Tickets are advice: the commit alone decides who gets an item.
"""

import secrets
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

import msgspec

from quorumcache.core.client.exact.draft import Replacement, Unconditional
from quorumcache.core.model import PUT, SALT_BYTES
from quorumcache.driver.runtime.requests import ChangeSlot
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.records import TICKETS_PREFIX

TURN_US_MAX = 500_000
#: A ticket ends after this time. Its gateway renews it after half of that.
LEASE_US: Final = 30_000_000
#: Gateway -> when its oldest client began to wait, and when the ticket ends.
_Tickets = dict[bytes, tuple[int, int]]
_TICKETS: Final = msgspec.msgpack.Decoder(_Tickets)


def tickets_slot(database: Database, slot: bytes) -> bytes:
    """Return the slot of the tickets for the key in `slot`."""
    return database.hidden_slot(TICKETS_PREFIX + blake2b(slot, digest_size=16).digest())


@dataclass(slots=True)
class _KeyQueue:
    database: Database
    #: One item for each other gateway with a ticket. The key is when that gateway's oldest client began to wait. The
    #: value is when this gateway first left an item for that client, or 0 if it has left none.
    rivals: dict[int, int]


class GatewayTurns:
    """The tickets that one gateway knows."""

    def __init__(self) -> None:
        self._id = secrets.token_bytes(8)
        #: By the slots of the keys for which this gateway wants or has a ticket.
        self.queues: dict[bytes, _KeyQueue] = {}

    def is_turn_of(self, slot: bytes, since_us: int, now_us: int) -> bool:
        """Return whether a client that waits since `since_us` may take an item of the key."""
        rivals = self.queues[slot].rivals if slot in self.queues else {}
        older = [rival_us for rival_us in rivals if rival_us < since_us]
        for rival_us in older:
            rivals[rival_us] = rivals[rival_us] or now_us
        return all(now_us > rivals[rival_us] + TURN_US_MAX for rival_us in older)

    def update(self, database: Database, slot: bytes, stored: bytes, since_us: int) -> ChangeSlot | None:
        """Take the `stored` tickets of a key. Return the write that corrects this gateway's ticket, if one is needed.

        `since_us` is when this gateway's oldest client began to wait, or 0 if none waits.
        """
        now_us = database.strings.cluster_us()
        tickets = _live(stored, now_us)
        own_us, until_us = tickets.pop(self._id, (0, now_us + LEASE_US))
        known = self.queues.pop(slot, _KeyQueue(database, {})).rivals
        if since_us:
            self.queues[slot] = _KeyQueue(
                database, {rival_us: known.get(rival_us, 0) for rival_us, _ in tickets.values()}
            )
        if own_us == since_us and until_us > now_us + LEASE_US // 2:
            return None

        def change(header: bytes, salted: bytes, cluster_us: int) -> Replacement:
            own = {self._id: (since_us, cluster_us + LEASE_US if since_us else 0)}
            return Replacement(
                PUT, msgspec.msgpack.encode(_live(salted[SALT_BYTES:], cluster_us) | own), cluster_us + LEASE_US
            )

        return ChangeSlot(tickets_slot(database, slot), Unconditional(change))


def _live(stored: bytes, now_us: int) -> _Tickets:
    try:
        return {gateway: ticket for gateway, ticket in _TICKETS.decode(stored).items() if ticket[1] > now_us}
    except msgspec.DecodeError:
        return {}  # The record is absent or damaged, and the next ticket replaces it.
