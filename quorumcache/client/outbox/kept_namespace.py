"""The way into an outbox for a server, which serves several namespaces and gives each write its own conditions."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from quorumcache.client.outbox.batch import OutboxBatch, collecting
from quorumcache.client.outbox.copy import Copy, Shown
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.client.outbox.kinds import target_in
from quorumcache.client.outbox.outbox import Outbox
from quorumcache.client.outbox.revisions import Revision
from quorumcache.client.outbox.tables import Tables
from quorumcache.driver.namespace.operations import Operations


class KeptPage(NamedTuple):
    """Some keys of a listing, in their order."""

    keys: dict[bytes, Shown]
    has_more: bool
    age_s: float


class KeptNamespace:
    """The keys of an outbox in the namespace of `operations`."""

    def __init__(self, outbox: Outbox, operations: Operations) -> None:
        self._outbox = outbox
        self.operations = operations

    @classmethod
    def covering(cls, outbox: Outbox | None, operations: Operations, prefix: bytes) -> KeptNamespace | None:
        """Return the namespace, if `outbox` keeps all of its keys that begin with `prefix`."""
        if outbox is None:
            return None
        is_kept = any(name == operations.namespace and prefix.startswith(kept) for name, kept in outbox._prefixes)
        return cls(outbox, operations) if is_kept else None

    @property
    def file(self) -> OutboxFile:
        """The outbox's file in this process."""
        return self._outbox._started().file

    async def show(self, key: bytes, name: bytes | None = None) -> Shown:
        """Return a key, or only one of its names. Raises as `Copy.show` does."""
        target, now_us = target_in(self.operations, key), self.operations.cluster_us()
        return await self.file.read(lambda tables: Copy(tables).show(target, now_us, name))

    async def page(self, prefix: bytes, after: bytes, count_max: int, bytes_max: int) -> KeptPage:
        """Return the keys with `prefix` that follow `after`. Only a single key may exceed `bytes_max`."""
        start, now_us = target_in(self.operations, prefix), self.operations.cluster_us()

        def read(tables: Tables) -> KeptPage:
            copy = Copy(tables)
            age_s = copy.show(start, now_us).age_s
            keys: dict[bytes, Shown] = {}
            size = 0
            for key, shown in copy.listing(start, now_us, after):
                size += sum(len(part.data or b"") for part in shown.parts.values())
                if len(keys) == count_max or (keys and size > bytes_max):
                    return KeptPage(keys, True, age_s)
                keys[key] = shown
            return KeptPage(keys, False, age_s)

        return await self.file.read_long(read)

    @asynccontextmanager
    async def request(
        self, condition: Revision | None, is_repeated: Callable[[Tables], bool] | None
    ) -> AsyncIterator[OutboxBatch]:
        """Store the blind changes of the block, if `condition` does not raise.

        `is_repeated` runs first in their transaction. If it returns True, nothing is checked or stored.
        """
        with collecting(self._outbox, self.operations) as (batch, calls):
            yield batch
        await self._outbox._store([call._replace(revision=condition) for call in calls], is_repeated)


async def drop_letter(outbox: Outbox, number: int) -> None:
    """Delete the dead letter with this number, if there is one."""
    await outbox._started().file.call(lambda tables: tables.drop([number]), syncs=True)
