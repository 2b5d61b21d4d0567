"""Writes all keys of a cluster as commands in the Redis protocol."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from quorumcache.ops.transfer.fingerprints import MISSING, Digest, summarize
from quorumcache.ops.transfer.functions import libraries_of
from quorumcache.ops.transfer.report import TransferReport
from quorumcache.ops.transfer.server import Command, Server, ServerRefusal, packed
from quorumcache.ops.transfer.values import READ_BYTES, ServerValue, read_groups, read_values
from quorumcache.ops.transfer.writer import UNFINISHED, unfinished_keys

EXPORTED: Final = "Exported"
LEFT_OUT: Final = "Left out"
_LARGE_KEY_ATTEMPTS: Final = 3


class Exporter:
    """Reads the gateway `cluster`, and gives the bytes to `write`."""

    def __init__(self, cluster: Server, write: Callable[[bytes], Awaitable[object]], report: TransferReport) -> None:
        self._cluster = cluster
        self._write = write
        self._report = report
        self._buffer = bytearray()
        #: Whether the commands need a server that knows HPEXPIREAT.
        self.has_expiring_fields = False

    async def run(self, databases: Iterable[int], *, has_functions: bool) -> None:
        cluster = self._cluster
        report = self._report
        for code in (await libraries_of(cluster)).values() if has_functions else ():
            await self._put([("FUNCTION", "LOAD", "REPLACE", code)])
        for database in databases:
            unfinished = await unfinished_keys(cluster, database)
            is_selected = False
            for key in unfinished:
                report.key(LEFT_OUT, database, key, "an interrupted import has written only a part of it")
            async for keys in cluster.scan(database):
                if not is_selected:
                    await self._put([("SELECT", database)])
                    is_selected = True
                keys = [key for key in keys if key != UNFINISHED and key not in unfinished]
                async for values in read_groups(cluster, database, keys):
                    for value in values:
                        await self._export(value)
        await self._write(bytes(self._buffer))

    async def _export(self, value: ServerValue) -> None:
        """Write one key. If that takes several reads, write it again until it did not change between them."""
        key = value.key
        database = value.database
        problem = ""
        began_ms = self._cluster.now_ms
        for attempt in range(_LARGE_KEY_ATTEMPTS):
            if value.problem or value.kind == "none":
                problem = value.problem
                if attempt:
                    await self._put([("DEL", key)])
                break
            # Fields that expire during the attempt are no change. The last attempt shows how long one takes.
            now_ms = self._cluster.now_ms
            horizon_ms = now_ms + 2 * (now_ms - began_ms) + 1000
            digest = Digest(value, horizon_ms)
            try:
                async for commands in value.commands(digest.add):
                    await self._put(commands)
                written = digest.fingerprint()
            except ServerRefusal:  # The key was deleted, or has another type.
                written = None
            if value.cursor or value.kind == "stream":
                (value,) = await read_values(self._cluster, database, [value])
                if written != (await summarize(value, horizon_ms)).fingerprint:
                    continue
            self._report.counts[EXPORTED] += written != MISSING
            return
        else:
            await self._put([("DEL", key)])
            problem = "it changed each time that it was read. Stop your programs, and repeat the export"
        if problem:
            self._report.key(LEFT_OUT, database, key, problem)

    async def _put(self, commands: list[Command]) -> None:
        for command in commands:
            self.has_expiring_fields |= command[0] == "HPEXPIREAT"
            self._buffer += packed(command)
        if len(self._buffer) >= READ_BYTES:
            await self._write(bytes(self._buffer))
            self._buffer.clear()
        self._report.show(f"Exporting: {self._report.counts[EXPORTED]:,} keys")
