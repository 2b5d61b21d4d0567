"""A connection to the source of an import, which must not lose a key because of it.

Redis counts unsent replies as used memory, and evicts keys to make room for them. So the size of each request follows
the room below `maxmemory`.
"""

import time
from collections.abc import Sequence
from typing import Any, Final

from quorumcache.errors import QuorumCacheError
from quorumcache.ops.transfer.address import Address
from quorumcache.ops.transfer.server import ASKED_BYTES_MAX, Command, Server, facts_in

#: The replies of one round trip get this part of the room, because the sizes of collections are only estimates.
_ROOM_PART: Final = 8
#: The replies of one round trip if the room is unknown, or if a full server cannot evict.
ASKED_BYTES_MIN: Final = 32 << 10
#: A server without `maxmemory` is asked this often whether it has got one.
_UNLIMITED_LOOK_S: Final = 1.0
_MORE_ROOM: Final = "Raise its maxmemory for the time of the import, or import from a replica or an RDB file"


class SourceServer(Server):
    """Its requests raise an error if the server has too little room, or has evicted a key."""

    def __init__(self, address: Address, name: str) -> None:
        super().__init__(address, name)
        self.asked_bytes = ASKED_BYTES_MIN
        self._look_at_s = 0.0

    async def ask(self, database: int, commands: Sequence[Command]) -> list[Any]:
        if self.is_gateway:
            self.asked_bytes = ASKED_BYTES_MAX
        elif commands and self.facts and self.has_info and time.monotonic() >= self._look_at_s:
            texts = await super().ask(database, [("INFO", "memory"), ("INFO", "stats")])
            self._follow(facts_in(b"\n".join(text for text in texts if isinstance(text, bytes))))
        return await super().ask(database, commands)

    def _follow(self, facts: dict[str, str]) -> None:
        """Choose the size of requests by the server's present INFO."""
        if (evicted := int(facts.get("evicted_keys", 0)) - int(self.facts.get("evicted_keys", 0))) > 0:
            raise QuorumCacheError(
                f"{self.name} has evicted {evicted:,} keys since the import began, so it is too full to be read "
                f"safely. {_MORE_ROOM}"
            )
        if "maxmemory" not in facts:
            return
        limit = int(facts["maxmemory"])
        if not limit:
            self.asked_bytes, self.room_bytes = ASKED_BYTES_MAX, None
            self._look_at_s = time.monotonic() + _UNLIMITED_LOOK_S
            return
        room = limit - int(facts.get("used_memory", 0)) + int(facts.get("mem_not_counted_for_evict", 0))
        may_evict = facts.get("maxmemory_policy") != "noeviction" and self.facts.get("role") != "slave"
        if may_evict and room < _ROOM_PART * ASKED_BYTES_MIN:
            raise QuorumCacheError(
                f"{self.name} has only {max(room, 0) >> 10} KiB of room, so reading it would evict keys. {_MORE_ROOM}"
            )
        self.asked_bytes = max(ASKED_BYTES_MIN, min(room // _ROOM_PART, ASKED_BYTES_MAX))
        self.room_bytes = room if may_evict else None
