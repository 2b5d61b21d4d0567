"""Reads all primaries of a Redis Cluster as if they were one server."""

from __future__ import annotations

from binascii import crc_hqx
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Any, Final, Self

from quorumcache.errors import QuorumCacheError
from quorumcache.ops.transfer.server import Command, Refusal, Server
from quorumcache.ops.transfer.source import Source

_HASH_SLOTS: Final = 16384
#: The position of the key in the import's commands, unless it is 1. Commands with 0 have no key.
_KEY_POSITIONS: Final[dict[object, int]] = {"MEMORY": 2, "XINFO": 2, "FUNCTION": 0, "INFO": 0, "HELLO": 0}


class RedisCluster(Server):
    """The cluster of the open server `entry`. All primaries get the same login."""

    def __init__(self, entry: Server) -> None:
        super().__init__(entry.address, entry.name)
        self._entry = entry
        self._places: list[tuple[str, int]] = []
        self._primaries: dict[tuple[str, int], Server] = {}

    @property
    def parts(self) -> list[Server]:
        return list(self._primaries.values())

    @property
    def now_ms(self) -> int:
        return max(part.now_ms for part in self.parts)

    async def open(self) -> Self:
        self._places = await self._places_at(self._entry)
        for host, port in dict.fromkeys(self._places):
            address = replace(self.address, host=host, port=port)
            self._primaries[host, port] = primary = Source(address, str(address))
            await primary.open()
        self.facts, self.has_info = self._entry.facts, self._entry.has_info
        self.has_field_expiry = all(part.has_field_expiry for part in self.parts)
        self._take_room()
        return self

    def close(self) -> None:
        for part in self.parts:
            part.close()

    async def check_slots(self) -> None:
        """Raise an error if slots have moved, because a scan may have missed their keys."""
        if await self._places_at(self.parts[0]) != self._places:
            raise self._moved()

    async def ask(self, database: int, commands: Sequence[Command]) -> list[Any]:
        numbers: defaultdict[Server, list[int]] = defaultdict(list)
        for number, command in enumerate(commands):
            key = command[_KEY_POSITIONS.get(command[0], 1)]
            numbers[self._primaries[self._places[_hash_slot(key) if isinstance(key, bytes) else 0]]].append(number)
        replies: dict[int, Any] = {}
        for primary, some in numbers.items():
            replies.update(zip(some, await primary.ask(database, [commands[n] for n in some]), strict=True))
        if any(type(reply) is Refusal and str(reply).startswith(("MOVED ", "ASK ")) for reply in replies.values()):
            raise self._moved()
        self._take_room()
        return [replies[number] for number in range(len(commands))]

    async def key_counts(self) -> dict[int, int]:
        counts: defaultdict[int, int] = defaultdict(int)
        for part in self.parts:
            for database, count in (await part.key_counts()).items():
                counts[database] += count
        return dict(counts)

    async def has_database(self, database: int) -> bool:
        return await self.parts[0].has_database(database)

    async def scan(self, database: int) -> AsyncIterator[list[bytes]]:
        for part in self.parts:
            async for keys in part.scan(database):
                yield keys

    def _take_room(self) -> None:
        self.asked_bytes = min(part.asked_bytes for part in self.parts)
        self.room_bytes = min((part.room_bytes for part in self.parts if part.room_bytes is not None), default=None)

    async def _places_at(self, server: Server) -> list[tuple[str, int]]:
        """Return the host and port of each slot's primary."""
        places: dict[int, tuple[str, int]] = {}
        for first, last, (host, port, *_), *_ in await server.one(0, "CLUSTER", "SLOTS"):
            # A node that does not know its own address names none.
            own = "127.0.0.1" if server.address.port is None else server.address.host
            place = host.decode(errors="replace") if host else own, port
            places.update(dict.fromkeys(range(max(first, 0), min(last + 1, _HASH_SLOTS)), place))
        if lacking := _HASH_SLOTS - len(places):
            raise QuorumCacheError(f"the Redis Cluster of {self.name} has no primary for {lacking:,} slots: repair it")
        return [places[slot] for slot in range(_HASH_SLOTS)]

    def _moved(self) -> QuorumCacheError:
        return QuorumCacheError(
            f"slots of the Redis Cluster of {self.name} have moved. Repeat the import after the failover or resharding"
        )


def _hash_slot(key: bytes) -> int:
    tag, closing, _ = key.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and closing else key, 0) % _HASH_SLOTS
