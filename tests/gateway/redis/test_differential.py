"""Random commands get the same replies from the gateway as from a real Redis server, with the same RESP types.

`comparable` removes the differences that docs/reference/redis-commands.md lists. It also says how to run all seeds.
"""

import asyncio
import io
import re
import time
from collections.abc import Callable, Iterator
from random import Random

import pytest

from quorumcache.gateway.redis import RedisGateway
from quorumcache.gateway.redis.protocol.encoding import encode
from quorumcache.gateway.redis.protocol.numbers import LATEST_MS
from quorumcache.redis_store.keyspace.keys import Blocked
from quorumcache.redis_store.structures import long_string, tree
from sim.product.checkers.in_memory import InMemory
from sim.product.grammar import TEMPLATES, draw_command, templates
from tests.support.real_redis import SERVER, Connection, Reply, read_reply, real_redis
from tests.support.redis_gateway import WITH_EXACT

pytestmark = pytest.mark.skipif(SERVER is None, reason="there is no redis-server to compare with")
SPACES = WITH_EXACT

UNORDERED = b"KEYS HKEYS HVALS HGETALL HRANDFIELD SMEMBERS SUNION SINTER SDIFF SPOP SRANDMEMBER ZRANDMEMBER".split()
IN_SECONDS = b"TTL EXPIRETIME HTTL HEXPIRETIME".split()
IN_MILLISECONDS = b"PTTL PEXPIRETIME HPTTL HPEXPIRETIME".split()
TIME_FIELDS = (b"idle", b"inactive", b"seen-time", b"active-time")
#: Fields of XINFO about Redis's memory, or about features that the gateway lacks.
IGNORED_FIELDS = (b"radix-tree", b"idmp-", b"pids-", b"iids-", b"nacked-")


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with real_redis() as path:
        yield path


@pytest.fixture
def real(server: str) -> Iterator[Connection]:
    with Connection(server) as connection:
        connection.ask(b"FLUSHALL")
        yield connection


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "PAGE_BYTES", 100)
    monkeypatch.setattr(tree, "TOP_BYTES", 66)
    monkeypatch.setattr(tree, "EDITS_MAX", 20)


def in_memory(protocol: int) -> Callable[..., Reply]:
    database = InMemory(resp3=protocol == 3)

    def ask(*words: bytes) -> Reply:
        database.now_ms = time.time_ns() // 1_000_000
        reply, out = database.run(*words), []
        encode(out, reply.reply if isinstance(reply, Blocked) else reply, protocol == 3)
        return read_reply(io.BytesIO(b"".join(out)))

    return ask


class Time(int):
    """A time in ms that equals any time within ten minutes. Negative replies, such as -1, must match exactly."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, int) and abs(self - other) <= (600_000 if min(self, other) >= 0 else 0)


def as_times(reply: Reply, unit_ms: int = 1) -> Reply:
    if reply.mark == "*":
        return Reply("*", [as_times(part, unit_ms) for part in reply.content])
    return Reply(":", Time(min(int(reply.content) * unit_ms, LATEST_MS // 2))) if reply.mark == ":" else reply


def unordered(reply: Reply, *, in_pairs: bool) -> Reply:
    parts = reply.content
    if in_pairs and parts and parts[0].mark != "*":
        parts = list(zip(parts[::2], parts[1::2], strict=True))
    return Reply(reply.mark, sorted(parts))


def deliveries(reply: Reply) -> Reply:
    """Make a list of a stream's pending entries comparable. Each entry ends with a time and a count of deliveries."""
    return Reply(reply.mark, [[*row[:-2], as_times(row[-2]), row[-1]] for _, row in reply.content])


def report(reply: Reply) -> Reply:
    """Make a reply of XINFO comparable. It has names with values, or is a list of such replies."""
    parts = reply.content
    if not parts or parts[0].mark != "$":
        return Reply(reply.mark, [report(part) for part in parts])
    nested = {b"groups": report, b"consumers": report, b"pending": deliveries}
    fields = []
    for (_, name), value in zip(parts[::2], parts[1::2], strict=True):
        if name in nested and value.mark == "*":
            fields.append((name, nested[name](value)))
        elif not name.startswith(IGNORED_FIELDS):
            fields.append((name, as_times(value) if name in TIME_FIELDS else value))
    return Reply(reply.mark, fields)


def as_scores(reply: Reply) -> Reply:
    if reply.mark == "*" and reply.content:
        return Reply("*", [as_scores(part) for part in reply.content])
    return Reply(reply.mark, b"0") if reply.content == b"-0" else reply


def as_places(words: list[bytes], reply: Reply) -> Reply:
    """Make a reply of a GEO command comparable. Versions of Redis write coordinates with different digits."""

    def rounded(part: Reply) -> Reply:
        if part.mark == "*" and part.content:
            return Reply("*", [rounded(each) for each in part.content])
        is_coordinate = part.mark in "$," and re.fullmatch(rb"-?[\d.]{12,}(e-\d+)?", part.content or b"")
        return Reply(part.mark, b"%.11f" % float(part.content)) if is_coordinate else part

    reply = rounded(reply)
    if reply.mark != "*" or words[0] in (b"GEOPOS", b"GEOHASH"):
        return reply
    if {b"ASC", b"DESC", b"COUNT"}.isdisjoint(words):
        return unordered(reply, in_pairs=False)
    return Reply("*", [row.content[1] for row in reply.content])  # Places at the same distance come in any order.


def comparable(words: list[bytes], reply: Reply) -> Reply:
    name = words[0]
    if reply.mark == "-" or reply.content is None:
        return reply
    if name.startswith((b"Z", b"BZ")):
        reply = as_scores(reply)
    if name.startswith(b"GEO"):
        return as_places(words, reply)
    if b"ALPHA" in words:  # Redis compares texts only up to their first zero byte.
        return Reply(reply.mark, [part.content.partition(b"\0")[0] for part in reply.content])
    if name in UNORDERED:
        return unordered(reply, in_pairs=name == b"HGETALL" or words[-1].startswith(b"WITH"))
    if name.endswith(b"SCAN"):
        cursor, found = reply.content
        return Reply("*", [cursor, unordered(found, in_pairs=name != b"SSCAN" and b"NOVALUES" not in words)])
    if name in IN_SECONDS or name in IN_MILLISECONDS:
        return as_times(reply, 1000 if name in IN_SECONDS else 1)
    if name == b"XPENDING" and len(words) > 3:
        return deliveries(reply)
    return report(reply) if name == b"XINFO" else reply


def commands(real: Connection, groups: list[str], seed: int, count: int) -> list[list[bytes]]:
    draw, choices = Random(seed), templates(groups, is_redis_8=real.version() >= (8, 0))
    return [draw_command(draw, draw.choice(choices)) for _ in range(count)]


def ask_redis(real: Connection, words: list[bytes]) -> Reply:
    if words[0].startswith(b"SORT"):
        # After a number such as 1e400 in any command, Redis's SORT fails until a valid score has cleared `errno`.
        real.ask(b"ZADD", b"unused", b"XX", b"1.5", b"a")
    return real.ask(*words)


def is_sort_of_an_empty_item(real: Connection, words: list[bytes], reply: Reply) -> bool:
    """Return whether Redis refused to sort an empty item as a number. The gateway takes 0."""
    if not words[0].startswith(b"SORT") or reply.mark != "-" or b"converted into double" not in reply.content:
        return False
    return any(item.content[:1] in (b"", b"\0") for item in real.ask(b"SORT", words[1], b"BY", b"nosort").content)


def compare(ours: Callable[..., Reply], real: Connection, drawn: list[list[bytes]]) -> None:
    for number, words in enumerate(drawn):
        expected = ask_redis(real, words)
        if not is_sort_of_an_empty_item(real, words, expected):
            assert comparable(words, ours(*words)) == comparable(words, expected), (number, words)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 20))])
@pytest.mark.parametrize("group", [*TEMPLATES, "all"])
def test_commands_in_memory_reply_like_redis(real: Connection, group: str, seed: int) -> None:
    protocol = 2 + seed % 2
    real.ask(b"HELLO", b"%d" % protocol)
    groups = list(TEMPLATES) if group == "all" else [group]
    compare(in_memory(protocol), real, commands(real, groups, seed, 10 * len(templates(groups, is_redis_8=True))))


@pytest.mark.parametrize("group", ["strings", "keys", "bitmaps"])
def test_strings_in_pages_reply_like_redis(real: Connection, group: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, size in (("SHORT_BYTES_MAX", 8), ("STRING_PAGE_BYTES", 4), ("PATCHES_BYTES_MAX", 20)):
        monkeypatch.setattr(long_string, name, size)
    compare(in_memory(2), real, commands(real, [group], 0, 300))


@pytest.mark.slow
@pytest.mark.parametrize("group", TEMPLATES)
def test_keyspace_events_are_those_of_redis(server: str, real: Connection, group: str) -> None:
    if real.version() < (8, 0):
        pytest.skip("the gateway sends the events of Redis 8")
    database = InMemory()
    real.ask(b"CONFIG", b"SET", b"notify-keyspace-events", b"KA")
    with Connection(server) as listener:
        listener.ask(b"PSUBSCRIBE", b"*")
        for words in commands(real, [group], 1, 1000):
            reply, expected = ask_redis(real, words), []
            real.ask(b"PUBLISH", b"end", b"")
            while (message := listener.read().content)[2].content != b"end":
                expected.append((message[2].content.partition(b":")[2], message[3].content))
            database.run(*words)
            if reply.mark != "-":
                assert [event[1:3] for event in database.view.events] == expected, words


def test_hyperloglogs_count_like_redis_and_can_be_copied_to_and_from_it(real: Connection) -> None:
    draw, ours = Random(1), in_memory(2)
    for count in (0, 10, 500, 20_000):
        compare(ours, real, [[b"PFADD", b"p", *(draw.randbytes(draw.randrange(20)) for _ in range(count))]])
        real.ask(b"SET", b"moved", ours(b"GET", b"p").content)
        ours(b"SET", b"moved", real.ask(b"GET", b"p").content)
        assert len({ask(b"PFCOUNT", key) for ask in (ours, real.ask) for key in (b"p", b"moved")}) == 1


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("protocol", "count"), [(2, 150), *(pytest.param(protocol, 3000, marks=pytest.mark.slow) for protocol in (2, 3))]
)
async def test_a_gateway_with_a_lying_node_replies_like_redis(
    gateway: RedisGateway, real: Connection, protocol: int, count: int
) -> None:
    def run() -> None:
        with Connection(gateway.port) as ours:
            for side in (ours, real):
                side.ask(b"HELLO", b"%d" % protocol)
            drawn = commands(real, list(TEMPLATES), protocol + count, count)
            compare(ours.ask, real, [[b"FLUSHDB"], *drawn, [b"DBSIZE"]])

    await asyncio.to_thread(run)
