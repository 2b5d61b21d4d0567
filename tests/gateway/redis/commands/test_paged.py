"""Commands on large values write few pages and load them in few rounds. Damaged values give errors, never crashes."""

from random import Random

import pytest

from quorumcache.gateway.redis.protocol.encoding import encode
from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.keyspace.keys import Blocked
from quorumcache.redis_store.structures import tree
from sim.product.checkers.in_memory import InMemory
from sim.product.grammar import draw_command, templates


def filled(count: int) -> InMemory:
    redis = InMemory()
    for first in range(0, count, 5000):
        numbers = range(first, first + 5000)
        redis.run("rpush", "list", *numbers)
        redis.run("zadd", "zset", *(word for number in numbers for word in (number, f"member {number}")))
    return redis


@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [5000, pytest.param(1_000_000, marks=pytest.mark.slow)])
def test_large_keys_answer_by_position_and_most_additions_write_only_the_root(count: int) -> None:
    redis, draw, middle = filled(count), Random(1), count // 2
    assert (redis.run("llen", "list"), redis.run("lindex", "list", middle)) == (count, b"%d" % middle)
    assert (redis.run("zcard", "zset"), redis.run("zrank", "zset", f"member {middle}")) == (count, middle)
    with_pages = 0
    for number in range(200):
        for words in (("lpush", "list", number), ("zadd", "zset", draw.random() * count, f"member {number}!")):
            assert redis.run(*words) > 0
            with_pages += bool(redis.view.pages)
    assert 0 < with_pages < 15


def test_commands_with_many_items_load_their_pages_in_few_rounds() -> None:
    redis, members = filled(5000), [f"member {number}" for number in range(0, 5000, 50)]
    for words in (
        ("lrem", "list", 0, 4999),
        ("ltrim", "list", 2000, 3000),
        ("zadd", "zset", *(word for at, member in enumerate(members) for word in (4990 - at * 50, member))),
        ("zrem", "zset", *members),
        ("zremrangebyscore", "zset", 100, 4000),
    ):
        assert not isinstance(redis.run(*words), ErrorReply)
        assert redis.runs < 10, words[0]


def test_a_refused_item_leaves_the_key_unchanged() -> None:
    redis = InMemory()
    redis.run("rpush", "list", "a")
    assert "at most" in str(redis.run("rpush", "list", "b", bytes(2 << 20)))
    assert redis.run("lrange", "list", 0, -1) == [b"a"]


def flipped(data: bytes, draw: Random) -> bytes:
    at = draw.randrange(len(data))
    return data[:at] + bytes([data[at] ^ 1 << draw.randrange(8)]) + data[at + 1 :]


@pytest.mark.parametrize("rounds", [30, pytest.param(1500, marks=pytest.mark.slow)])
@pytest.mark.parametrize("group", ["lists", "sorted sets", "streams", "hashes", "sets", "hyperloglog"])
def test_every_command_has_a_reply_for_bytes_of_a_lying_writer(
    monkeypatch: pytest.MonkeyPatch, group: str, rounds: int
) -> None:
    monkeypatch.setattr(tree, "PAGE_BYTES", 60)
    monkeypatch.setattr(tree, "TOP_BYTES", 40)
    monkeypatch.setattr(tree, "EDITS_MAX", 10)
    honest, lying, draw, choices = InMemory(), InMemory(), Random(1), templates([group], is_redis_8=True)
    out: list[bytes] = []
    for _ in range(rounds):
        for _ in range(3):
            honest.run(*draw_command(draw, draw.choice(choices)))
        lying.pages = {
            slot: flipped(page, draw) if draw.random() < 0.2 else page for slot, page in honest.pages.items()
        }
        lying.roots = {
            slot: root._replace(data=flipped(root.data, draw)) if root.data and draw.random() < 0.5 else root
            for slot, root in honest.roots.items()
        }
        for _ in range(6):
            reply = lying.run(*draw_command(draw, draw.choice(choices)))
            encode(out, None if isinstance(reply, Blocked) else reply, resp3=True)
    assert (b"Corrupted" if group == "hyperloglog" else b"damaged") in b"".join(out)
