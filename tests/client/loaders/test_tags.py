"""A tag ends all its results, also those of running loaders. Without an invalidation, they are hits."""

import asyncio
import time
from datetime import UTC, date, datetime
from hashlib import blake2b
from itertools import count
from uuid import UUID

import pytest

from quorumcache import Client, DataKeys, Misuse, SyncClient
from quorumcache.core.config import Limits, NamespaceInfo
from quorumcache.core.model import PUT, slot_of
from quorumcache.ops.revocation_losses import count_losses
from quorumcache.ops.stored_keys import open_source
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent
from tests.support.slow_rows import Row, calmly, two_clients


def numbered(cache, tags=("user:7",), key="page"):
    """Return a call whose result says how often its loader has run."""
    numbers = count(1)
    return lambda: cache.get_or_set(key, lambda: next(numbers), 600, tags=tags)


def test_a_tag_ends_its_results_and_no_others():
    async def program(cluster):
        one, other = await two_clients(cluster)
        runs = []

        @one.cached(ttl=600, key="user:{number}:{page}", tags=["user:{number}", "orders"])
        async def orders(number, page=1):
            runs.append((number, page))

        async def loaded():
            runs.clear()
            await orders(1)
            await orders(1, page=2)
            await orders(number=2)
            return runs

        assert await loaded() == [(1, 1), (1, 2), (2, 1)]
        assert await loaded() == []
        await other.invalidate_tags("user:1", "unused")
        assert await loaded() == [(1, 1), (1, 2)]
        await other.invalidate_tags("orders")
        assert len(await loaded()) == 3
        await orders.invalidate(2)
        assert await loaded() == [(2, 1)]
        assert (one.counts["hits"], one.counts["misses"]) == (6, 9)
        assert await orders.clear() == 3

    calmly(program)


@pytest.mark.parametrize("options", [{}, {"lock": "exact"}, {"background": True, "stale": 60}], ids=str)
def test_a_tag_stops_a_running_loader(options):
    async def program(cluster):
        one, other = await two_clients(cluster)
        row = Row()

        def call(cache):
            return cache.get_or_set("page", row.load, 600, tags=["user:7"], **options)

        running = await row.change_during(call(one), lambda: other.invalidate_tags("user:7"))
        assert await asyncio.gather(*(call(one) for _ in range(50))) == ["new"] * 50
        assert (await running, await call(other), row.loads) == (["old"], "new", 2)

    calmly(program)


def test_the_round_trips_are_those_of_the_reference():
    async def trips(call):
        began_s = time.monotonic()
        await call
        return round((time.monotonic() - began_s) / 0.02)

    async def program(cluster):
        one, other = await two_clients(cluster)
        await asyncio.sleep(5)
        assert await trips(numbered(one, ["a", "b", "c"])()) == 7
        assert await trips(numbered(other, ["c", "b", "a"])()) == 1
        assert await trips(numbered(one, ["a"], "second")()) == 4
        assert await trips(numbered(one, None, "untagged")()) == 4
        assert await trips(other.invalidate_tags("a", "b")) == 2

    calmly(program, round_trip_ms=20)


@pytest.mark.parametrize("defers", [False, True])
def test_a_scope_loads_once_after_each_invalidation(defers):
    async def program(cluster):
        cache, other = await two_clients(cluster)
        page = numbered(cache)
        await page()
        await other.invalidate_tags("user:7")
        async with cache.scope(defer_writes=defers):
            assert [await page() for _ in range(3)] == [2, 2, 2]
            await cache.invalidate_tags("user:7")
            assert [await page() for _ in range(3)] == [3, 3, 3]

    calmly(program)


def test_programs_see_no_token_and_no_unchecked_result():
    async def program(cluster):
        cache, other = await two_clients(cluster)
        page = numbered(cache)
        async with other.watch() as watch:
            await page()
            assert (await watch.next(5)).key == "page"
        assert (await other.scan()).keys == ["page"]
        assert (await other.get("page"), await other.near().get("page")) == (None, None)
        assert (await other.delete_prefix("user:"), await page()) == (0, 1)
        assert await other.get_or_set("page", lambda: "untagged") == "untagged"
        assert (await page(), await other.clear()) == (2, 1)

    calmly(program)


def test_a_stored_sample_opens_until_its_token_is_written_again():
    async def program(cluster):
        cache, _ = await two_clients(cluster)
        space = cache._operations
        token = slot_of(b"default", b"user:7" + bytes.fromhex("00ff70c1717067746167"))
        await space.write(token, PUT, b"", 0)
        label = blake2b(token + (await space.read(token)).header, digest_size=16).digest()
        mark = bytes.fromhex("c1716301 02 00000000 0000000000000001 c174616773")
        result = bytes.fromhex("c1716301 01 00000005 0000000000000000") + b'"sample"'
        await space.write(space.slot("page"), PUT, mark + label + result, 0)
        assert await numbered(cache)() == "sample"
        await space.write(token, PUT, b"", 0)
        assert await numbered(cache)() == 1

    calmly(program)


def test_a_result_that_needs_pages_is_stored():
    async def program(cluster):
        cache = await cluster.client()
        assert len(await cache.get_or_set("page", lambda: bytes(1 << 21), tags=["a"])) == 1 << 21
        assert len(await cache.get_or_set("page", lambda: b"", tags=["a"])) == 1 << 21

    calmly(program)


def test_a_template_gives_the_text_of_an_f_string():
    async def program(cluster):
        cache, _ = await two_clients(cluster)
        row = Row(0)
        load = cache.cached(row.load, key="{number}", tags=["user:{number}"])
        for value in (7, "a:b", "/users/{id}", None, UUID(int=1), date(2000, 1, 2)):
            row.loads = 0
            await load(value)
            await load(value)
            await cache.invalidate_tags(f"user:{value}")
            await load(value)
            assert row.loads == 2
        for value in (True, 7.0, b"7", [7], datetime.now(UTC)):
            with pytest.raises(Misuse, match="takes text"):
                await load(value)

    calmly(program)


def test_mistaken_tags_are_refused():
    async def program(cluster):
        cache, _ = await two_clients(cluster)
        for tags in ("user:7", [7], [""], ["x" * 513], list("abcdefghijklmnopq")):
            with pytest.raises(Misuse, match="tag"):
                await numbered(cache, tags)()
        for tag in (["user:7"], 7):
            with pytest.raises(Misuse, match="tag"):
                await cache.invalidate_tags(tag)
        with pytest.raises(Misuse, match="the tag 'user:"):
            cache.cached(Row().load, key="{number}", tags=["user:{name}"])
        for name in ("exact", "primary"):
            with pytest.raises(Misuse, match=name):
                cache.namespace(name).cached(tags=["a"])
            with pytest.raises(Misuse, match=name):
                await numbered(cache.namespace(name))()
            with pytest.raises(Misuse, match=name):
                await cache.namespace(name).invalidate_tags("a")

    calmly(program, namespaces=[NamespaceInfo("exact", "exact"), NamespaceInfo("primary", mode="primary")])


@pytest.mark.parametrize("way", ["agent", "encrypted", "hidden keys"])
async def test_both_clients_share_tags(way):
    secret = NamespaceInfo("secret", encryption="client", hide_keys=way == "hidden keys")
    async with LocalCluster(tls=False, namespaces=[secret]) as cluster:
        options = {"cluster": cluster.signed, "key": cluster.writers["default"]}
        options |= {"namespace": "secret", "data_keys": DataKeys.generate()}
        if way == "agent":
            options = {"agent": (await LocalAgent(cluster).start()).path}

        def in_thread():
            with SyncClient(**options, serializer="json") as blocking:
                load = blocking.cached(lambda name: "again", key="{name}", tags=lambda name: ["user:7"])
                assert {load("page") for _ in range(50)} == {1}
                blocking.invalidate_tags("user:7")
                assert (load("page"), numbered(blocking)()) == ("again", "again")

        async with Client(**options, serializer="json") as cache:
            page = numbered(cache)
            assert await page() == 1
            await asyncio.to_thread(in_thread)
            assert await page() == "again"


async def test_a_token_obeys_the_limits_and_is_no_key_for_an_administrator():
    async with LocalCluster(tls=False, limits={"default": Limits(ttl_s_max=700, keys_max=2)}) as cluster:
        cache = await cluster.client(serializer="json")
        page = numbered(cache)
        assert (await page(), await page()) == (1, 1)
        assert await numbered(cache, ["one too many"], "other")() == 1
        assert cache.counts["results_refused"] == 1
        async with open_source(cluster.signed, cluster.writers["default"], timeout_s=30) as source:
            losses = await count_losses(source.reader("default"), [cache.writer], 60, print)
        assert (losses.lost, losses.examined) == (1, 1)
