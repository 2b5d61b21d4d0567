"""The Redis commands, one module for each group. An import registers them in the table (execution/table.py)."""

from typing import Final

from quorumcache.gateway.redis.commands import (
    admin,
    bitmaps,
    clients,
    config,
    connection,
    exact,
    hashes,
    hyperloglog,
    info,
    keys,
    listing,
    lists,
    members,
    pubsub,
    renaming,
    scripts,
    sets,
    sorted_sets,
    streams,
    strings,
    transactions,
)

LOADED: Final = (
    *(admin, clients, config),
    *(connection, exact, hashes, info, keys, listing, members),
    *(pubsub, renaming, scripts, sets, strings, transactions),
    *(bitmaps, hyperloglog, lists, sorted_sets, streams),
)
