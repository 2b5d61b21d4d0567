"""The behaviour of streams that depends on time or waiting, which the comparison with Redis cannot cover."""

import pytest

from quorumcache.redis_store.keyspace.keys import Blocked
from sim.product.checkers.in_memory import InMemory

READ = ("xreadgroup", "group", "g", "ada", "block", 0, "streams", "s", ">")


@pytest.fixture
def redis() -> InMemory:
    redis = InMemory()
    redis.run("xgroup", "create", "s", "g", "$", "mkstream")
    return redis


def test_ids_rise_even_if_the_clock_goes_back(redis: InMemory) -> None:
    ids = []
    for redis.now_ms in (1000, 1000, 900, 1001):
        ids.append(redis.run("xadd", "s", "*", "f", "v"))
    assert ids == [b"1000-0", b"1000-1", b"1000-2", b"1001-0"]


def test_a_blocked_xread_resolves_the_dollar_id_only_once(redis: InMemory) -> None:
    redis.run("xadd", "s", "1-1", "f", "old")
    blocked = redis.run("xread", "block", 1500, "streams", "s", "other", "$", "$")
    assert (blocked.keys, blocked.timeout_s) == ([b"s", b"other"], 1.5)
    redis.run("xadd", "s", "1-2", "f", "new")
    assert redis.run(*blocked.arguments) == [(b"s", [[b"1-2", [b"f", b"new"]]])]


def test_a_consumer_that_is_woken_in_vain_writes_nothing(redis: InMemory) -> None:
    redis.run(*READ)
    redis.now_ms += 10
    assert isinstance(redis.run(*READ), Blocked)
    assert not redis.view.roots


def test_an_entry_is_claimed_only_after_its_idle_time_and_only_once(redis: InMemory) -> None:
    redis.run("xadd", "s", "1-1", "f", "v")
    redis.run(*READ)
    redis.now_ms += 99
    assert redis.run("xautoclaim", "s", "g", "bob", 100, 0, "justid") == [b"0-0", [], []]
    redis.now_ms += 1
    assert redis.run("xautoclaim", "s", "g", "bob", 100, 0, "justid") == [b"0-0", [b"1-1"], []]
    assert redis.run("xclaim", "s", "g", "eve", 100, "1-1") == []
    redis.now_ms += 7
    assert redis.run("xpending", "s", "g", "-", "+", 9) == [[b"1-1", b"bob", 7, 1]]


def test_approximate_trimming_deletes_in_steps_of_a_hundred_and_never_too_much(redis: InMemory) -> None:
    for _ in range(350):
        redis.run("xadd", "s", "*", "f", "v")
    assert redis.run("xtrim", "s", "maxlen", "~", 251) == 0
    assert redis.run("xtrim", "s", "maxlen", "~", 10, "limit", 150) == 100
    assert redis.run("xtrim", "s", "maxlen", "~", 10) == 200
    assert redis.run("xtrim", "s", "maxlen", "~", 0) == 50
