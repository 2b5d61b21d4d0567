"""Commands for all keys of a database. They work page by page, except in a transaction or script."""

import asyncio
import random
from itertools import batched
from typing import Final

from quorumcache.core.model import DELETE
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.pipeline import run_pipeline
from quorumcache.driver.runtime.requests import ReadSlot
from quorumcache.errors import QuorumCacheError
from quorumcache.gateway.redis.commands.picking import cursor_of, scan_options
from quorumcache.gateway.redis.execution.jobs import run_function
from quorumcache.gateway.redis.execution.table import CommandCall, atomic, plain
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.unavailable import is_unavailable
from quorumcache.redis_store.database import STRING, Database, check_written
from quorumcache.redis_store.errors import SYNTAX, ErrorReply, error_reply_of
from quorumcache.redis_store.globs import Glob
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.keyspace.view import names_of
from quorumcache.redis_store.listings import (
    DatabaseListing,
    all_keys,
    keys_of_shards,
    listings_of,
    pages_of_keys,
    stored_keys,
)

_TYPE_READS_MAX: Final = 16
_DELETES_MAX: Final = 1000
#: A SCAN cursor packs three numbers of this many bits each: the epoch, an index into `listings_of(...)`, and a shard.
_CURSOR_BITS: Final = 17


def _flushed(call: CommandCall) -> list[Database]:
    if [word.upper() for word in call.arguments[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise ErrorReply(SYNTAX)
    return [call.database] if call.command.name == "flushdb" else list(call.session.gateway.databases.values())


# --- in transactions and scripts ---


@atomic("keys", 2, "readonly", group="generic", summary="Returns the keys that match a pattern.")
def keys_inside(call: CommandCall, keys: Keys) -> object:
    return keys.matching(call.arguments[1])


@atomic("scan", -2, "readonly", group="generic", summary="Lists keys page by page.")
def scan_inside(call: CommandCall, keys: Keys) -> object:
    cursor_of(call.arguments[1])
    options = scan_options(call.arguments[2:], b"TYPE")
    return [
        b"0",
        [key for key in keys.matching(options.pattern) if options.kind is None or keys.kind(key) == options.kind],
    ]


@atomic("dbsize", 1, "readonly fast", group="server", summary="Lists and counts the keys of the database.")
def dbsize_inside(call: CommandCall, keys: Keys) -> object:
    return len(keys.matching(b"*"))


@atomic("randomkey", 1, "readonly", group="generic", summary="Returns a random key.")
def randomkey_inside(call: CommandCall, keys: Keys) -> object:
    return keys.random.choice(found) if (found := keys.matching(b"*")) else None


@atomic("flushdb", -1, "write", group="server", summary="Deletes all keys of the database.")
@atomic("flushall", -1, "write", group="server", summary="Deletes all keys of all databases.")
def flush_inside(call: CommandCall, keys: Keys) -> object:
    for each in map(keys.of, _flushed(call)):
        for key in each.loading():
            each.invalidate(key)
        for key in each.matching(b"*"):
            each.delete(key)
        each.notify("flushdb", b"")
    return OK


# --- page by page ---


@plain("keys")
async def keys_(call: CommandCall) -> object:
    return sorted(set(await all_keys(call.database, call.arguments[1])))


@plain("scan")
async def scan(call: CommandCall) -> object:
    """Return the keys of whole shards. The cursor names the next shard, so it is valid at any gateway, at any time."""
    cursor = cursor_of(call.arguments[1])
    options = scan_options(call.arguments[2:], b"TYPE")
    glob = Glob(options.pattern)
    configuration = call.database.strings.configuration
    listings = listings_of(call.database, glob.prefix)
    size = 1 << _CURSOR_BITS
    epoch = configuration.epoch % size
    number = cursor // size % size
    shard = cursor % size
    if cursor // size**2 != epoch or shard >= configuration.shards:
        number = shard = 0  # Another epoch has another order of shards. Redis allows a scan to repeat keys.
    found: list[bytes] = []
    while number < len(listings):
        listing = listings[number]
        stored, following = await keys_of_shards(listing.space, listing.prefix, shard, options.limit)
        found += await _of_kind(listing, list(filter(glob.matches, await listing.live(stored))), options.kind)
        if following is not None:
            return [b"%d" % ((epoch * size + number) * size + following), found]
        number = number + 1
        shard = 0
    return [b"0", found]


async def _of_kind(listing: DatabaseListing, keys: list[bytes], kind: str | None) -> list[bytes]:
    part = listing.part
    found = []
    if kind is None or listing.kind != STRING or not part.is_exact:
        return keys if kind in (None, listing.kind) else []
    for some in batched(keys, _TYPE_READS_MAX):
        outcomes = await run_pipeline(part.strings, [ReadSlot(part.string_slot(key)) for key in some])
        for key, outcome in zip(some, outcomes, strict=True):
            if part.is_there(outcome) and (part.other_kind_in(outcome) or STRING) == kind:
                found.append(key)
    return found


@plain("dbsize")
async def dbsize(call: CommandCall) -> object:
    return sum([len(page) async for page in pages_of_keys(call.database)])


@plain("randomkey")
async def randomkey(call: CommandCall) -> object:
    """Return a random key of the first page with keys. So keys do not all have the same chance."""
    async for page in pages_of_keys(call.database):
        if page:
            return random.choice(page)
    return None


@plain("flushdb", "flushall")
async def flush(call: CommandCall) -> object:
    has_begun = False
    try:
        for database in _flushed(call):
            for listing in listings_of(database):
                part, prefix, kind, space = listing
                loading = await listing.loading()
                async for stored in stored_keys(space, prefix):
                    part.check_current()  # The listing may have led to a later epoch.
                    keys = part.keys_among(stored)
                    has_begun |= bool(keys)
                    await _delete_all(call, part, kind, space, keys)
                for some in batched(loading, _DELETES_MAX, strict=False):
                    has_begun = True
                    await _delete_all(call, part, kind, space, list(some))
            call.session.gateway.notifications.committed([(database.number, b"", b"flushdb", call.session.id)], {})
    except (ErrorReply, QuorumCacheError) as error:
        if has_begun and is_unavailable(error if isinstance(error, ErrorReply) else error_reply_of(error)):
            raise ErrorReply(f"OUTCOMEUNKNOWN some keys may be deleted. One of the errors: {error}") from None
        raise
    return OK


async def _delete_all(call: CommandCall, part: Database, kind: str, space: Operations, keys: list[bytes]) -> None:
    if kind == STRING and part.is_exact:
        await asyncio.gather(*(_delete(call, part, key) for key in keys))
    else:
        slots = [space.base_slot(part.stored_key(key)) for key in keys]
        check_written(await run_pipeline(space, [space.write_request(slot, DELETE) for slot in slots]))


async def _delete(call: CommandCall, part: Database, key: bytes) -> None:
    """Delete a key through the executor, which frees its pages."""
    await run_function(
        call.session, names_of(part, [key]), lambda view: Keys(view, part, 0, 0).invalidate(key), is_write=True
    )
