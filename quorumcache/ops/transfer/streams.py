"""Reads a stream as the commands that build it again, with its ids, consumer groups and pending entries."""

from collections.abc import AsyncIterator
from typing import Any, Final

from quorumcache.ops.transfer.server import Command, Server, checked, pairs_in

#: Only a group can create a stream without using up an id. This group is destroyed at once.
_HELPER_GROUP: Final = "quorumcache-import"


async def stream_pages(server: Server, database: int, key: bytes, count: int) -> AsyncIterator[list[Command]]:
    """Yield commands for about `count` entries at a time. Raises ServerRefusal."""
    stream_words, groups_words = checked(
        await server.ask(database, [("XINFO", "STREAM", key), ("XINFO", "GROUPS", key)])
    )
    stream = dict(pairs_in(stream_words))
    groups = {each[b"name"]: each for each in (dict(pairs_in(words)) for words in groups_words)}
    names = sorted(groups)
    last_id = stream[b"last-generated-id"]
    added = stream[b"entries-added"]
    deleted_max = stream[b"max-deleted-entry-id"]
    yield [
        ("XGROUP", "CREATE", key, _HELPER_GROUP, 0, "MKSTREAM"),
        ("XGROUP", "DESTROY", key, _HELPER_GROUP),
        *(("XGROUP", "CREATE", key, name, 0) for name in names),
    ]
    consumers: set[tuple[bytes, bytes]] = set()
    for name in names:
        (rows,) = checked(await server.ask(database, [("XINFO", "CONSUMERS", key, name)]))
        consumers.update((name, dict(pairs_in(row))[b"name"]) for row in rows)
    yield [("XGROUP", "CREATECONSUMER", key, *pair) for pair in sorted(consumers)]

    start = b"-"
    has_entries = False
    while True:
        reads: list[Command] = [("XPENDING", key, name, start, last_id, count) for name in names]
        *pending, entries = checked(
            await server.ask(database, [*reads, ("XRANGE", key, start, last_id, "COUNT", count)])
        )
        # Each list is complete up to the end of the shortest one that was cut off.
        end = min((rows[-1][0] for rows in (*pending, entries) if len(rows) == count), key=id_order, default=last_id)
        fields = dict(entries)
        claims = _by_id(names, pending)
        now_ms = server.now_ms
        page: list[Command] = []
        for id_ in sorted(fields.keys() | claims.keys(), key=id_order):
            if id_order(id_) > id_order(end):
                break
            if id_ not in fields and has_entries and id_order(id_) > id_order(deleted_max):
                continue  # The stream was trimmed while it was read.
            # An entry may be pending although it was deleted. XCLAIM needs a placeholder for it.
            page.append(("XADD", key, id_, *fields.get(id_, (b"", b""))))
            for group, consumer, idle_ms, deliveries in claims.get(id_, ()):
                if (group, consumer) not in consumers:
                    consumers.add((group, consumer))
                    page.append(("XGROUP", "CREATECONSUMER", key, group, consumer))
                options = ("FORCE", "JUSTID", "RETRYCOUNT", deliveries, "TIME", now_ms - idle_ms)
                page.append(("XCLAIM", key, group, consumer, 0, id_, *options))
            if id_ in fields:
                has_entries = True
            else:  # XDEL would raise max-deleted-entry-id, which trimming does not.
                page.append(("XDEL", key, id_) if has_entries else ("XTRIM", key, "MINID", id_after(id_)))
        yield page
        if end == last_id:
            break
        start = b"(" + end

    page = [("XSETID", key, last_id, "ENTRIESADDED", added, "MAXDELETEDID", deleted_max)]
    for name in names:
        read = groups[name][b"entries-read"]
        position = (groups[name][b"last-delivered-id"], "ENTRIESREAD", -1 if read is None else min(read, added))
        page.append(("XGROUP", "SETID", key, name, *position))
    yield page


def _by_id(groups: list[bytes], pending: list[Any]) -> dict[bytes, list[tuple[Any, ...]]]:
    """Return the replies of XPENDING for all `groups` as id -> rows of group, consumer, idle time and deliveries."""
    claims: dict[bytes, list[tuple[Any, ...]]] = {}
    for group, rows in zip(groups, pending, strict=True):
        for id_, *rest in rows:
            claims.setdefault(id_, []).append((group, *rest))
    return claims


def timeless(command: Command) -> Command:
    """Return a command without the time of a delivery, which servers report only roughly."""
    return command[:-1] if command[0] == "XCLAIM" else command


def id_order(id_: bytes) -> int:
    """Return the id of an entry as one number."""
    time_ms, sequence = map(int, id_.split(b"-"))
    return time_ms << 64 | sequence


def id_after(id_: bytes) -> bytes:
    return b"%d-%d" % divmod(id_order(id_) + 1, 1 << 64)
