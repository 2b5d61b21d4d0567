"""Gives priority to a batch that keeps losing to other gateways, and does not wait for a turn at the nodes.

A commit of several keys or with pages is slower than a compare-and-set, so a busy gateway could win every race. The
loser therefore names its keys in a hidden record. Busy gateways read that record, and start no batch for these keys
meanwhile. The record is only advice, and expires after `HOLD_US`.
"""

import asyncio
import logging
import secrets
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

import msgspec

from quorumcache.core.client.exact.draft import Replacement
from quorumcache.core.client.outcome import Decided, Found
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, header_slot, header_time
from quorumcache.driver.pipeline import run_pipeline
from quorumcache.driver.runtime.requests import ChangeSlot, ReadSlot
from quorumcache.errors import QuorumCacheError
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.records import PRIORITY_KEY

HOLD_US = 5_000_000
_SLOTS_MAX: Final = 256
#: How long an executor that stops waits for the end of its priority.
_CLOSE_S_MAX: Final = 2.0
_LOG: Final = logging.getLogger(__name__)
#: The gateway that has priority, and the slots.
_PRIORITY: Final = msgspec.msgpack.Decoder(tuple[bytes, list[bytes]])


class Priority:
    """The priority records of the namespaces of `databases`. If a read or write fails, nobody has priority."""

    def __init__(self, databases: Sequence[Database]) -> None:
        self._id = secrets.token_bytes(8)
        self._spaces = {each.hidden_slot(PRIORITY_KEY): each.strings for each in databases}
        #: The slots for which another gateway has priority.
        self.yielded: set[bytes] = set()
        #: A batch of this gateway that has lost a race -> all slots that it used, even if no job names them.
        self.wanted: dict[object, Iterable[bytes]] = {}
        #: The slots of the records that this gateway has tried to write.
        self._asked: set[bytes] = set()

    async def take(self, database: Database, slots: Iterable[bytes]) -> bytes:
        """Ask for priority. Return the header to pass to `give_back`, or no bytes if a batch has priority already."""
        value = msgspec.msgpack.encode((self._id, list(islice(slots, _SLOTS_MAX))))

        def change(header: bytes, salted: bytes, now_us: int) -> Replacement | None:
            return (
                None if header and now_us < header_time(header) + HOLD_US else Replacement(PUT, value, now_us + HOLD_US)
            )

        slot = database.hidden_slot(PRIORITY_KEY)
        self._asked.add(slot)
        (outcome,) = await run_pipeline(database.strings, [ChangeSlot(slot, change)])
        return outcome.header if isinstance(outcome, Decided) else b""

    async def give_back(self, taken: bytes) -> None:
        """End the priority that `take` has given."""
        slot = header_slot(taken)
        delete = ChangeSlot(slot, lambda header, salted, now_us: Replacement(DELETE) if header == taken else None)
        # The batch has answered, so its executor may stop now. A cancelled change would count as a failed operation.
        await asyncio.shield(run_pipeline(self._spaces[slot], [delete]))

    async def close(self) -> None:
        """End any priority that a cancelled batch has left, even if `take` has not returned."""

        def delete_own(header: bytes, salted: bytes, now_us: int) -> Replacement | None:
            return Replacement(DELETE) if self._id in salted else None

        try:
            async with asyncio.timeout(_CLOSE_S_MAX):
                for slot in sorted(self._asked):
                    await run_pipeline(self._spaces[slot], [ChangeSlot(slot, delete_own)])
        except (TimeoutError, QuorumCacheError) as error:
            _LOG.info("a priority may stay until it expires: %r", error)

    async def refresh(self) -> None:
        """Update `yielded`."""
        yielded: set[bytes] = set()
        try:
            for slot, space in self._spaces.items():
                (found,) = await run_pipeline(space, [ReadSlot(slot)])
                if isinstance(found, Found) and space.cluster_us() < header_time(found.header) + HOLD_US:
                    gateway, slots = _PRIORITY.decode(found.salted[SALT_BYTES:])
                    yielded.update(slots if gateway != self._id else ())
        except msgspec.DecodeError, QuorumCacheError:
            yielded.clear()
        self.yielded = yielded
