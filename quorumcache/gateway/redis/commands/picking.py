"""Picks some members of a collection: at random, or the next ones of a scan."""

import random
from typing import Final, NamedTuple
from zlib import crc32

from quorumcache.gateway.redis.execution.table import CommandCall
from quorumcache.gateway.redis.protocol.numbers import (
    integer,
)
from quorumcache.redis_store.errors import SYNTAX, ErrorReply
from quorumcache.redis_store.globs import Glob
from quorumcache.redis_store.structures.tree import PagedMap, Section

#: The limit of results of HRANDFIELD and SRANDMEMBER with repetitions.
RANDOM_MAX: Final = 65_536
#: As in Redis, a scan returns a small collection at once.
SCANNED_MIN: Final = 512
_SCANNED_MAX: Final = 10_000
_CHECK_BITS: Final = 28


def random_positions(source: random.Random, length: int, count: int) -> list[int]:
    """Return up to `count` different positions below `length`. For a negative `count`, allow repetitions."""
    if count >= 0 or not length:
        return source.sample(range(length), min(abs(count), length))
    if count < -RANDOM_MAX:
        raise ErrorReply(f"ERR value is out of range: with repetitions, the limit is {RANDOM_MAX}")
    return source.choices(range(length), k=-count)


class ScanOptions(NamedTuple):
    """The options of SCAN and its relatives."""

    pattern: bytes
    limit: int
    kind: str | None
    has_values: bool


def scan_options(words: list[bytes], extra: bytes = b"") -> ScanOptions:
    """Parse MATCH, COUNT, and the option `extra`, which is TYPE or NOVALUES."""
    pattern = b"*"
    count = 10
    kind = None
    has_values = True
    rest = iter(words)
    for word in rest:
        option = word.upper()
        if option == extra == b"NOVALUES":
            has_values = False
        elif (given := next(rest, None)) is None:
            raise ErrorReply(SYNTAX)
        elif option == b"MATCH":
            pattern = given
        elif option == extra == b"TYPE":
            kind = given.decode("ascii", "replace").lower()
        elif option != b"COUNT" or (count := integer(given)) < 1:
            raise ErrorReply(SYNTAX)
    return ScanOptions(pattern, min(count, _SCANNED_MAX), kind, has_values)


def cursor_of(word: bytes) -> int:
    """Parse a cursor."""
    if not word.isdigit() or len(word) > 20 or int(word) >> 64:
        raise ErrorReply("ERR invalid cursor")
    return int(word)


def scan_items(
    call: CommandCall, items: PagedMap | Section, options: ScanOptions, *, at_once: bool = False
) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Return the next cursor and the matching items, for a command of the form `HSCAN key cursor`.

    A cursor has the position of the next item and a checksum of its name, so any gateway can continue the scan.
    If that position has changed, the gateway that made the cursor finds the item by its remembered name.
    Any other gateway starts the scan again, which repeats items but skips none. `at_once` returns all the rest.
    """
    cursors = call.session.gateway.cursors
    key = call.arguments[1]
    cursor = cursor_of(call.arguments[2])
    start = cursor >> _CHECK_BITS
    if cursor and [_cursor_at(start, name) for name, _ in items.items(start, start + 1)] != [cursor]:
        start = items.rank(cursors.find(key, cursor))
    count = len(items) if at_once else max(options.limit, SCANNED_MIN)
    found = items.items(start, start + count + 1)
    following = 0
    if len(found) > count:
        name, _ = found.pop()
        following = _cursor_at(start + count, name)
        cursors.keep(key, following, name)
    glob = Glob(options.pattern)
    return b"%d" % following, [item for item in found if glob.matches(item[0])]


def _cursor_at(position: int, name: bytes) -> int:
    return position << _CHECK_BITS | crc32(name) >> 32 - _CHECK_BITS
