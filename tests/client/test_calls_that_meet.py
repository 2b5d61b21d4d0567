"""Deleted data stays deleted, and a write waits for an earlier one only while that can help. Time is virtual."""

import asyncio
from functools import partial

import pytest

import sim
from quorumcache import Unavailable

KINDS = ["plain", "counter", "set", "siblings"]


def union(carts):
    return sorted(set().union(*carts))


@pytest.mark.parametrize("end", ["deletion", "expiry"])
@pytest.mark.parametrize("call", ["resolve", "update"])
def test_a_merge_does_not_bring_back_the_values_of_an_ended_key(call, end):
    async def program(cluster):
        cart = (await cluster.client(serializer="json")).siblings("cart", ttl=3)
        await cart.write(["tea"])
        await cart.write(["milk"])

        async def slow_union(carts):
            await (cart.delete() if end == "deletion" else asyncio.sleep(4))
            return union(carts)

        other = (await cluster.client(serializer="json")).siblings("cart", merge=slow_union)
        if call == "resolve":
            assert await other.resolve() == ["milk", "tea"]
            assert not await cart.exists()
        else:
            assert await other.update(lambda items: [*(items or []), "jam"]) == ["jam"]
            assert await cart.values() == [["jam"]]

    sim.check(program, [0], faults=0)


def test_a_transaction_deletes_a_key_that_a_touch_is_about_to_revive():
    async def program(cluster):
        one, two = [await cluster.client(namespace="exact") for _ in range(2)]
        for early_ms in range(5, 45, 10):
            await one.set("session", b"Ada", ttl=1)
            await asyncio.sleep(await one.ttl("session") - early_ms / 1000)
            touching = asyncio.create_task(one.touch("session", 60))
            await asyncio.sleep(0.01)

            async def log_out(transaction):
                transaction.delete("session")
                transaction.delete("token")

            await asyncio.gather(two.transact(log_out), touching)
            assert not await two.exists("session")

    sim.check(program, [0], faults=0, round_trip_ms=20)


@pytest.mark.parametrize("f", [0, 1])
def test_a_listing_lacks_a_key_that_a_transaction_has_deleted(f):
    async def program(cluster):
        client = await cluster.client(namespace="exact")
        await client.set("old", b"1")
        async with client.transaction() as transaction:
            transaction.set("new", await transaction.get("old"))
            transaction.delete("old")
        return (await client.scan()).keys

    assert sim.check(program, [0], faults=0, f=f) == [["new"]]


def write_of(cache, kind):
    return {
        "plain": partial(cache.set, "key", b"1"),
        "counter": cache.counter("key").add,
        "set": partial(cache.set_("key").add, "member"),
        "siblings": partial(cache.siblings("key").write, b"1"),
    }[kind]


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_without_a_quorum_waiting_writes_fail_with_the_first(kind, is_new):
    async def program(cluster):
        cache = await cluster.client()
        write = write_of(cache, kind)
        await (cache.get("other") if is_new else write())

        async def fail(after_s):
            await asyncio.sleep(after_s)
            with pytest.raises(Unavailable):
                await asyncio.wait_for(write(), 5.5)

        await asyncio.gather(fail(2), fail(2.1), fail(2.2))
        await asyncio.sleep(20)
        await write()
        assert cache._operations.engine.window.is_idle
        assert kind != "counter" or await cache.counter("key").value() == 2 - is_new

    sim.check(program, [0], timeline="at 1 s cut n0 n1; at 15 s heal")


@pytest.mark.parametrize("kind", KINDS)
def test_a_write_behind_a_slow_one_has_its_own_time(kind):
    async def program(cluster):
        write = write_of(await cluster.client(), kind)
        await write()
        first = asyncio.create_task(write())
        await asyncio.sleep(0.1)
        return await asyncio.gather(first, write(), write())

    assert sim.check(program, [0], faults=0, round_trip_ms=1400) == [[None] * 3]
