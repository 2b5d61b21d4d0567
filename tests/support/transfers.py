"""Helpers for tests of import and export: sample keys, and a second way to read a server, with redis-py."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import redis.asyncio as redis

from quorumcache.cli import importing
from quorumcache.ops.transfer.address import Address
from quorumcache.ops.transfer.pair import DatabaseSelection, Pair
from quorumcache.ops.transfer.report import TransferReport
from quorumcache.ops.transfer.server import Server

#: The year 2100.
LATER_MS = 4_102_444_800_123
DATABASES = (0, 3)
BINARY = b"\0\xff\r\n \xc1"

#: The commands that made the files in tests/ops/transfer/samples/, with `EXPIRING_FIELDS` from Redis 7.4 on.
SAMPLE: list[tuple[Any, ...]] = [
    ("SET", "text", "hello", "PXAT", LATER_MS),
    ("SET", "empty", ""),
    ("SET", "number", 12345),
    ("SET", BINARY, b"\xc1" + BINARY * 50),
    ("PFADD", "visitors", *range(20)),
    ("RPUSH", "list", "b", "a", "b", "", 7),
    ("PEXPIREAT", "list", LATER_MS),
    ("SADD", "numbers", 1, 2, 3),
    ("SADD", "set", "a", "", BINARY),
    ("ZADD", "zset", 0.1, "a", "inf", "b", "-inf", "c", "1e-300", "d", 2**53, "e"),
    ("HSET", "hash", "name", "Ada", BINARY, "", "code", 1),
    *(("XADD", "stream", f"{number}-1", "n", number, "n", "twice") for number in range(1, 13)),
    ("XGROUP", "CREATE", "stream", "workers", 0),
    ("XGROUP", "CREATE", "stream", "late", "$"),
    ("XGROUP", "CREATECONSUMER", "stream", "late", "idle"),
    ("XREADGROUP", "GROUP", "workers", "ann", "COUNT", 6, "STREAMS", "stream", ">"),
    ("XREADGROUP", "GROUP", "workers", "bob", "COUNT", 4, "STREAMS", "stream", ">"),
    ("XACK", "stream", "workers", "3-1"),
    ("XCLAIM", "stream", "workers", "bob", 0, "4-1", "IDLE", 3_600_000),
    ("XTRIM", "stream", "MINID", 2),
    ("XDEL", "stream", "9-1", "12-1"),
    ("XGROUP", "CREATE", "unused", "group", 0, "MKSTREAM"),
    ("XADD", "trimmed", "5-5", "a", "b"),
    ("XGROUP", "CREATE", "trimmed", "group", 0),
    ("XREADGROUP", "GROUP", "group", "ann", "STREAMS", "trimmed", ">"),
    ("XTRIM", "trimmed", "MAXLEN", 0),
    ("SET", "other", "database"),
    ("MOVE", "other", 3),
]
EXPIRING_FIELDS = ("HPEXPIREAT", "hash", LATER_MS, "FIELDS", 1, "code")


class Peer:
    """Sends commands to a socket file or a local port, and returns the replies unchanged."""

    def __init__(self, place: str | int) -> None:
        self.address = Address(place) if isinstance(place, str) else Address("127.0.0.1", place)
        self._link = (
            redis.UnixDomainSocketConnection(path=place, protocol=2, socket_timeout=60)
            if isinstance(place, str)
            else redis.Connection(host="127.0.0.1", port=place, protocol=2, socket_timeout=60)
        )

    async def __call__(self, *words: Any) -> Any:
        await self._link.send_command(*words)
        return await self._link.read_response()

    async def aclose(self) -> None:
        await self._link.disconnect()

    async def run(self, commands: list[tuple[Any, ...]]) -> None:
        for words in commands:
            await self(*words)

    async def empty(self) -> None:
        for database in reversed(DATABASES):
            await self.run([("SELECT", database), ("FLUSHDB",)])

    async def contents(self) -> dict[tuple[int, bytes], Any]:
        """Return the type, expiry time and value of each key."""
        found = {}
        for database in reversed(DATABASES):
            await self("SELECT", database)
            for key in await self("KEYS", "*"):
                kind = await self("TYPE", key)
                found[database, key] = (kind, await self("PEXPIRETIME", key), await self._value(kind, key))
        return found

    async def _value(self, kind: bytes, key: bytes) -> Any:
        match kind:
            case b"string":
                return await self("GET", key)
            case b"list":
                return await self("LRANGE", key, 0, -1)
            case b"set":
                return set(await self("SMEMBERS", key))
            case b"zset":
                return {name: float(x) for name, x in _dict(await self("ZRANGE", key, 0, -1, "WITHSCORES")).items()}
            case b"hash":
                return _dict(await self("HGETALL", key))
        stream = _dict(await self("XINFO", "STREAM", key, "FULL", "COUNT", 0))
        groups = [
            (
                *(group[name] for name in (b"name", b"last-delivered-id", b"entries-read")),
                [(id_, consumer, count) for id_, consumer, _, count in group[b"pending"]],
                [_dict(each)[b"name"] for each in group[b"consumers"]],
            )
            for group in map(_dict, stream[b"groups"])
        ]
        return groups, [
            stream[x] for x in (b"entries", b"last-generated-id", b"max-deleted-entry-id", b"entries-added")
        ]


def _dict(words: list[Any]) -> dict[bytes, Any]:
    return dict(zip(words[::2], words[1::2], strict=True))


def report_to(lines: list[str]) -> TransferReport:
    return TransferReport(lines.append, lambda _: None)


@contextlib.asynccontextmanager
async def paired(
    source: Address | Path,
    target: Address,
    lines: list[str],
    chosen: dict[int, int] | None = None,
    kind: type[Server] = Server,
) -> AsyncIterator[Pair]:
    """Yield both sides of an import that prints into `lines`. `kind` is the class of the target's connection."""
    selection, report = DatabaseSelection(DATABASES, chosen or {}), report_to(lines)
    async with importing.opened(source, None, selection, report) as server:
        with kind(target, "the cluster") as gateway:
            yield Pair(server, await gateway.open(), selection, report)


async def run_import(source: Address | Path, target: Address, lines: list[str] | None = None, **options: Any) -> None:
    """Import without --follow. `options` are `overwrite`, `delete_extra`, and those of `paired`."""
    flags = {name: options.pop(name, False) for name in ("overwrite", "delete_extra")}
    async with paired(source, target, [] if lines is None else lines, **options) as pair:
        await importing.copy(pair, follow=False, **flags)
