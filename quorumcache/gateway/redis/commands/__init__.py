"""The Redis commands, one module for each group. An import registers them in the table (execution/table.py)."""

from typing import Final

from quorumcache.gateway.redis.commands import (
    admin,
    bitmaps,
    clients,
    config,
    connection,
    functions,
    generic,
    geo,
    hashes,
    hyperloglog,
    info,
    introspection,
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
    subsequences,
    transactions,
)

LOADED: Final = (
    *(admin, clients, config, introspection),
    *(connection, hashes, info, generic, listing, objects, plain),
    *(functions, pubsub, renaming, scripts, sets, strings, transactions),
    *(bitmaps, geo, hyperloglog, lists, sort, sorted_sets, streams, subsequences),
)
