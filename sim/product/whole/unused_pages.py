"""Checks that a sweep frees all pages that no root names.

One limit is allowed (docs/reference/api.md, large values). A sweep never signs another writer's exact value, so it
cannot free the pages beside such a value. The run has to show why their own writer has not freed them.
"""

import asyncio
from collections.abc import Mapping
from typing import NamedTuple

from quorumcache.client.large_values.layout import key_in, layout_of
from quorumcache.core.client.outcome import Found
from quorumcache.core.model import SALT_BYTES, header_time, header_writer, slot_of, slot_parts
from quorumcache.driver.namespace.operations import Operations, operations_of
from quorumcache.driver.namespace.paging import CLIENT_PAGE_PREFIX, PAGE_PREFIX, is_root
from quorumcache.errors import Unavailable
from quorumcache.redis_store.listings import stored_keys
from quorumcache.redis_store.records import OWNER, id_of_page, page_key
from sim.machines.environment import FastKey
from sim.product.whole.action_run import ActionRun


class UnusedPage(NamedTuple):
    """A page in an exact namespace: who wrote it and when, and who wrote the present value of its key."""

    writer: bytes
    written_us: int
    value_writer: bytes

    def is_stranded(self, sweeper: bytes | None, setbacks_us: Mapping[bytes, int]) -> bool:
        """Return whether the page may stay. `setbacks_us` has the last crash or failed clean-up of each writer."""
        is_beside_foreign_value = self.value_writer not in (self.writer, sweeper)
        return is_beside_foreign_value and setbacks_us.get(self.writer, 0) >= self.written_us


async def sweep(run: ActionRun) -> None:
    """Sweep. Raises Unavailable while pages remain that no root names, unless all of them are stranded."""
    await run.client.sweep()
    space = operations_of(run.client)
    report = run.records.stage.report
    pages = {space.slot(key) async for keys in stored_keys(space, PAGE_PREFIX) for key in keys}
    slots = [space.slot(key.name) for key in run.records.keys_of(run.family.space)]
    for slot, root in zip(slots, await space.read_many(slots), strict=True):
        if isinstance(root, Found) and is_root(root.salted):
            layout = layout_of(slot, root.salted[SALT_BYTES:])
            pages -= {layout.owner, *layout.pages}
    if pages:
        if not (space.is_exact and await _are_stranded(run, sorted(pages))):
            await asyncio.sleep(1)
            raise Unavailable(f"{len(pages)} pages have no root")
        what = "pages beside another writer's value, after a crash or an outage"
        report.leave_out("pages-freed", what, f"{len(pages)} unused pages stay beside another writer's value")
    report.verdict("pages-freed")


async def _are_stranded(run: ActionRun, slots: list[bytes]) -> bool:
    space = operations_of(run.client)
    skew_us = space.configuration.max_skew_us  # A page's time is cluster time.
    setbacks_us = {FastKey(name).public: at_us + skew_us for name, at_us in run.records.last_setbacks_us().items()}
    for slot in slots:
        page = await _read_page(space, slot)
        is_of_client = slot_parts(slot)[1].startswith(CLIENT_PAGE_PREFIX)  # Only gateways sweep the other pages.
        if page is None or not page.is_stranded(space.writer if is_of_client else None, setbacks_us):
            return False
    return True


async def _read_page(space: Operations, slot: bytes) -> UnusedPage | None:
    """Return None if the page, its owner record or the value of its key is missing."""
    namespace, key = slot_parts(slot)[:2]
    owner_slot = slot_of(namespace, page_key(id_of_page(key), OWNER))
    page, owner = await space.read_many([slot, owner_slot])
    if not (isinstance(page, Found) and isinstance(owner, Found)):
        return None
    value = await space.read(slot_of(namespace, key_in(space.bytes_of(owner_slot, owner), is_exact=True)))
    if not isinstance(value, Found):
        return None
    return UnusedPage(header_writer(page.header), header_time(page.header), header_writer(value.header))
