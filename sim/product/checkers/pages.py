"""Checks that crashes of Redis gateways neither damage large values nor leak their storage.

A large value is stored in pieces: a *root* record under its key, and the *pages* that the root points to. Each root
must have all its pages. Pages that no root points to must be deleted in the end, by the gateways' background sweeps.
"""

import asyncio
from typing import Any, Final, NamedTuple

from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import Unavailable
from quorumcache.redis_store.database import Database, databases_of
from quorumcache.redis_store.executor.checks import pages_below
from quorumcache.redis_store.executor.loader import Loader
from quorumcache.redis_store.executor.store import read_record
from quorumcache.redis_store.keyspace.view import Name
from quorumcache.redis_store.listings import stored_keys
from quorumcache.redis_store.records import HIDDEN, PAGE_PREFIX, id_in
from quorumcache.redis_store.salts import NO_LOSSES, losses_of
from sim.machines.environment import until_available
from sim.product.world.cluster import Cluster
from sim.product.world.stage import HEALING_S_MAX, Stage

_LOOK_S: Final = 2.0


class Stored(NamedTuple):
    """The slots of an exact namespace. It is only right if nothing changed while it was read."""

    #: Key -> the slots of its root and of the pages that the root names. None if a branch is gone.
    keys: dict[bytes, list[bytes] | None]
    #: The slots of the owner records of these keys.
    owners: set[bytes]
    #: The slots of all stored pages and owner records.
    pages: set[bytes]

    @property
    def damaged(self) -> list[bytes]:
        """The keys that lack a page."""
        return [key for key, slots in self.keys.items() if slots is None or not self.pages.issuperset(slots[1:])]

    @property
    def unused(self) -> set[bytes]:
        """The pages that no root names."""
        return self.pages.difference(self.owners, *(slots or () for slots in self.keys.values()))


async def open_database(cluster: Cluster) -> Database:
    """Return database 0 for the running process. Reads through it pass all the checks and repairs of a gateway by."""
    operations = operations_of(cluster.client())
    await until_available(operations.open, _LOOK_S)
    return databases_of(operations, {}, {})[0]


async def read_stored(database: Database) -> Stored:
    """Return what is stored. Raises Unavailable."""
    stored = Stored({}, set(), set())
    for key in [key async for keys in stored_keys(database.strings, b"") for key in keys]:
        slot = database.hidden_slot(key)
        if key.startswith(PAGE_PREFIX):
            stored.pages.add(slot)
        elif not key.startswith(HIDDEN) and (root := await read_record(database, slot)).data is not None:
            pages = await pages_below(database, root) if id_in(root) else []
            stored.keys[key] = None if pages is None else [slot, *pages]
            stored.owners.update([database.owner_slot(id_in(root))] if id_in(root) else [])
    return stored


def forbid_damage(stage: Stage) -> None:
    """Report each key that a gateway deletes because pages are gone, unless nodes were told to drop entries."""

    @stage.patches.around(Loader, "_delete")
    async def checked(delete: Any, loader: Loader, slot: bytes, name: Name, version: bytes) -> Any:
        if losses_of(loader.space.configuration) == NO_LOSSES:
            stage.report.verdict("pages-whole", f"the root of {name.key!r} names pages that are gone")
        return await delete(loader, slot, name, version)


async def check_pages(cluster: Cluster) -> None:
    """Wait until the sweeps have left exactly the pages that the roots name, and give the verdicts."""
    report = cluster.stage.report
    database = await open_database(cluster)
    stored = None
    for _ in range(round(HEALING_S_MAX / _LOOK_S)):
        try:
            stored = await read_stored(database)
        except Unavailable as error:
            report.event(f"the pages cannot be read: {error}")
        if stored is not None and not (stored.damaged or stored.unused):
            break
        await asyncio.sleep(_LOOK_S)
    if stored is None:
        raise TimeoutError
    report.verdict("pages-whole", f"these keys lack pages: {stored.damaged}" if stored.damaged else "")
    unused = sorted(slot[-18:].hex() for slot in stored.unused)
    report.verdict("pages-freed", f"{len(unused)} pages have no root, such as {unused[:3]}" if unused else "")
