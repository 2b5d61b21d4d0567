"""Collects garbage: deletes the pieces (*pages*) of large values that no key refers to any longer.

Pages stay behind if their writer crashes, or if their key expires or is overwritten. A writer first stores an *owner
record* that names the key, then the pages, and last the key's own entry (*root*), which lists them. A sweep deletes the
pages that the root does not list.

Until the root arrives, a slow writer looks like a crashed one. So a writer has only 120 s from its owner record to its
root. The sweep spares the pages for that time, plus a margin for delays and clock differences.
"""

import logging
from typing import Final

from quorumcache.client.large_values.layout import key_in, layout_of
from quorumcache.client.large_values.pages import delete_pages, is_certain
from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.model import KEY_BYTES_MAX, SALT_BYTES, header_time, slot_of
from quorumcache.driver.listing import Pages, stored_keys
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import CLIENT_PAGE_PREFIX, is_root
from quorumcache.driver.values.arguments import key_bytes
from quorumcache.errors import CannotOpen, InvalidValue, PermissionDenied
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.executor import sweeper
from quorumcache.redis_store.executor.store import raise_if_failed
from quorumcache.redis_store.records import OWNER, id_in, id_of_page, page_key

_LOG: Final = logging.getLogger(__name__)


def staging_us() -> int:
    """Return the time that a writer has from its owner record to its root."""
    return round(sweeper.STAGING_S_MAX * 1e6)


async def sweep(space: Operations) -> int:
    """Free the pages of all ended values of a namespace, and return their number."""
    listing = Pages(space, CLIENT_PAGE_PREFIX, await stored_keys(space))
    listed = dict[bytes, list[bytes]]()
    namespace = space.namespace.encode()
    freed_count = 0
    while (keys := await listing.next()) is not None:
        for key in filter(id_of_page, map(key_bytes, keys)):
            listed.setdefault(id_of_page(key), []).append(slot_of(namespace, key))
    for value_id, slots in listed.items():
        owner = slot_of(namespace, page_key(value_id, OWNER))
        try:
            if await _has_ended(space, value_id, owner, slots):
                await delete_pages(space, [slot for slot in slots if slot != owner], owner)
                freed_count += len(slots)
        except (CannotOpen, InvalidValue, PermissionDenied) as error:
            _LOG.warning("the pages of one large value were not examined: %s", error)
    return freed_count


async def _has_ended(space: Operations, value_id: bytes, owner_slot: bytes, listed: list[bytes]) -> bool:
    """Return whether no root names a value, or ever will."""
    raise_if_failed(owner := await space.read(owner_slot))
    if type(owner) is not Found:
        return is_certain(space, owner) and (not space.is_exact or await _is_rootless(space, value_id))
    if _may_be_staging(space, owner):
        return False
    key = key_in(space.bytes_of(owner_slot, owner), is_exact=space.is_exact)
    if not 0 < len(key) <= KEY_BYTES_MAX:
        return True
    slot = space.stored_slot(slot_of(space.namespace.encode(), key))
    raise_if_failed(root := await space.read(slot))
    if type(root) is Found and is_root(root.salted):
        layout = layout_of(slot, root.salted[SALT_BYTES:])
        if layout.id == value_id:
            if not set(layout.pages).issubset(listed):
                await space.whole(slot, root)  # This drops the value if nodes have evicted a page.
            return False
    if not space.is_exact:
        pages = [each for each in listed if each != owner_slot]
        return is_certain(space, root) and not await _may_still_replace(space, root, owner, pages)
    fenced = await sweeper.fence(Database(0, space, None, None, shared=False), owner_slot, slot)
    return fenced is not None and id_in(fenced) != value_id


async def _may_still_replace(space: Operations, current: Outcome, owner: Found, pages: list[bytes]) -> bool:
    """Return whether a plain root that only a few nodes have could replace the `current` value of its key.

    A writer announces its root by writing the `owner` record again, after the `pages`. The root is no later.
    """
    if type(current) is not Found or not pages or header_time(current.header) > header_time(owner.header):
        return False
    raise_if_failed(page := await space.read(pages[0]))
    if type(page) is not Found:
        return not is_certain(space, page)
    return header_time(page.header) < header_time(owner.header)


def _may_be_staging(space: Operations, owner: Found) -> bool:
    configuration = space.configuration
    slack_us = 2 * configuration.op_time_us + 4 * configuration.max_skew_us
    return space.cluster_us() < header_time(owner.header) + staging_us() + slack_us


async def _is_rootless(space: Operations, value_id: bytes) -> bool:
    """Return whether no exact key has a value that lacks its owner record. No writer can still commit such a root."""
    roots = sweeper.roots_with_pages(Database(0, space, None, None, shared=False))
    return not [slot async for slot, root in roots if id_in(root) == value_id]
