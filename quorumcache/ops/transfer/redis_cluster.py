"""Reads one node of each shard of a Redis Cluster as if they were one server."""

from binascii import crc_hqx
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple, Self

from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.ops.transfer.address import Address
from quorumcache.ops.transfer.server import Command, Disturbed, Server, ServerRefusal, Untrusted
from quorumcache.ops.transfer.source import SourceServer

_HASH_SLOTS: Final = 16384
#: The position of the key in the import's commands, unless it is 1. Commands with 0 have no key.
_KEY_POSITIONS: Final[dict[object, int]] = {"MEMORY": 2, "XINFO": 2, "FUNCTION": 0, "INFO": 0, "HELLO": 0}


class _Node(NamedTuple):
    id: bytes
    address: Address


class RedisCluster(Server):
    """The cluster of the open server `entry`. All nodes get the same login.

    If `entry` is a replica, replicas are read in place of their primaries.
    """

    def __init__(self, entry: Server) -> None:
        super().__init__(entry.address, entry.name)
        self._entry = entry
        #: The id of each slot's primary, and the server that is read for each of these ids.
        self._owners: list[bytes] = []
        self._shards: dict[bytes, Server] = {}

    @property
    def parts(self) -> list[Server]:
        return list(self._shards.values())

    @property
    def now_ms(self) -> int:
        return max(part.now_ms for part in self.parts)

    async def open(self) -> Self:
        self._owners, shards = await self._layout_at(self._entry)
        own_id, own_primary = await _identity_of(self._entry)
        is_replica = own_primary in shards
        for owner, (primary, *replicas) in shards.items():
            nodes = [*replicas, primary] if is_replica else [primary]
            if owner in (own_id, own_primary):
                # The given address works behind a forwarded port. It comes last, because it may lead to any node.
                given = _Node(own_id, replace(self.address, is_cluster_replica=is_replica))
                nodes = [*(node for node in nodes if node.id == own_id), given]
            await self._open_shard(owner, nodes, checks_id=is_replica or own_id in shards)
        self.facts, self.has_info = self._entry.facts, self._entry.has_info
        self.has_field_expiry = all(part.has_field_expiry for part in self.parts)
        self._take_room()
        return self

    def close(self) -> None:
        for part in self.parts:
            part.close()

    async def check_slots(self) -> None:
        """Raise an error if slots have moved, because a scan may have missed their keys."""
        if (await self._layout_at(self.parts[0]))[0] != self._owners:
            raise self._moved()

    async def ask(self, database: int, commands: Sequence[Command]) -> list[Any]:
        numbers: defaultdict[Server, list[int]] = defaultdict(list)
        for number, command in enumerate(commands):
            key = command[_KEY_POSITIONS.get(command[0], 1)]
            numbers[self._shards[self._owners[_hash_slot(key) if isinstance(key, bytes) else 0]]].append(number)
        replies: dict[int, Any] = {}
        for part, some in numbers.items():
            replies.update(zip(some, await part.ask(database, [commands[n] for n in some]), strict=True))
        if any(
            type(reply) is ServerRefusal and str(reply).startswith(("MOVED ", "ASK ")) for reply in replies.values()
        ):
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

    async def _open_shard(self, owner: bytes, nodes: list[_Node], *, checks_id: bool) -> None:
        """Open the first of `nodes` that can be reached."""
        problem: QuorumCacheError | None = None
        for node in nodes:
            self._shards[owner] = part = SourceServer(node.address, str(node.address))
            try:
                await self._open_part(part)
                if not checks_id or (await _identity_of(part))[0] == node.id:
                    return
                problem = Disturbed(f"another server answers at {part.name}")
            except (Disturbed, Misuse) as error:
                problem = error
            part.close()
        if isinstance(problem, Misuse):
            raise problem
        raise Disturbed(
            f"{problem}. The Redis Cluster of {self.name} has a shard there. Run the import on a machine that reaches "
            "all shards, or import an RDB file of each"
        )

    async def _open_part(self, part: Server) -> None:
        try:
            await part.open()
        except Untrusted:
            # Hosted clusters list IP addresses, and have one certificate for the name that the user gave.
            part.address = replace(part.address, tls_name=self.address.host)
            await part.open()

    async def _layout_at(self, server: Server) -> tuple[list[bytes], dict[bytes, list[_Node]]]:
        """Return the id of each slot's primary, and for each id that primary and its replicas."""
        owners: dict[int, bytes] = {}
        shards: dict[bytes, list[_Node]] = {}
        for first, last, *listed in await server.one(0, "CLUSTER", "SLOTS"):
            nodes = [self._node_in(words, is_replica=at > 0) for at, words in enumerate(listed)]
            shards[nodes[0].id] = nodes
            owners.update(dict.fromkeys(range(max(first, 0), min(last + 1, _HASH_SLOTS)), nodes[0].id))
        if lacking := _HASH_SLOTS - len(owners):
            raise QuorumCacheError(f"the Redis Cluster of {self.name} has no primary for {lacking:,} slots: repair it")
        return [owners[slot] for slot in range(_HASH_SLOTS)], shards

    def _node_in(self, words: list[Any], *, is_replica: bool) -> _Node:
        host, port, *more = words
        # A node that does not know its own address names none.
        own = "127.0.0.1" if self.address.port is None else self.address.host
        name = host.decode(errors="replace") if host else own
        address = replace(self.address, host=name, port=port, is_cluster_replica=is_replica)
        return _Node(more[0] if more else str(address).encode(), address)

    def _moved(self) -> QuorumCacheError:
        return QuorumCacheError(
            f"slots of the Redis Cluster of {self.name} have moved. Repeat the import after the failover or resharding"
        )


async def _identity_of(server: Server) -> tuple[bytes, bytes]:
    """Return a node's id, and that of its primary or a dash. Both are empty if the server does not tell them."""
    (text,) = await server.ask(0, [("CLUSTER", "NODES")])
    for line in text.splitlines() if isinstance(text, bytes) else ():
        match line.split():
            case [own_id, _, flags, primary, *_] if b"myself" in flags:
                return own_id, primary
    return b"", b""


def _hash_slot(key: bytes) -> int:
    tag, closing, _ = key.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and closing else key, 0) % _HASH_SLOTS
