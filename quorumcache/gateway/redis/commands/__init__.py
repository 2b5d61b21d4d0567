"""The Redis commands, one module for each group. An import registers them in the table (execution/table.py)."""

from typing import Final

from quorumcache.gateway.redis.commands import (
    admin,
    bitmaps,
    clients,
    config,
    connection,
    counters,
    field_expiry,
    hashes,
    hyperloglog,
    info,
    keys,
    listing,
    lists,
    objects,
    plain,
    pubsub,
    renaming,
    scripts,
    sets,
    sort,
    sorted_sets,
    streams,
    strings,
    transactions,
)

LOADED: Final = (
    *(admin, clients, config),
    *(connection, counters, field_expiry, hashes, info, keys, listing, objects, plain),
    *(pubsub, renaming, scripts, sets, strings, transactions),
    *(bitmaps, hyperloglog, lists, sort, sorted_sets, streams),
)
