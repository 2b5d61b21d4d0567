"""Programs go on after an outage of the nodes, and after a pause of their own process."""

import asyncio
import time
from contextlib import suppress

import pytest

import sim
from quorumcache import DeadlineExceeded, OutcomeUnknown, QueueFull, Unavailable, WriteThrough
from quorumcache.frameworks.django import QuorumCache
from tests.client.database_workers import Table

HUNG = "at 2 s pause n0 n1; at 14 s heal"


class InstantTable(Table):
    async def ask(self, work):
        return work()


def now():
    return asyncio.get_running_loop().time()


async def lets_others_run(call):
    other = asyncio.create_task(asyncio.sleep(0))
    for _ in range(3):
        with suppress(Unavailable, OutcomeUnknown, QueueFull):
            await call()
    return other.done()


def test_a_retry_loop_gets_deadline_exceeded_and_then_its_value():
    async def program(cluster):
        cache = await cluster.client()
        await cache.set("k", b"cached")
        await asyncio.sleep(3)
        for _ in range(5000):
            with suppress(DeadlineExceeded):
                return await cache.get_or_set("k", lambda: b"loaded", 60, on_unavailable="raise")
        return None

    assert sim.check(program, [0], timeline=HUNG) == [b"cached"]


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_calls_that_fail_at_once_let_other_tasks_run(fault):
    async def program(cluster):
        cache = await cluster.client()
        backend = QuorumCache("", {})
        users = WriteThrough(cache, InstantTable({}), repairs_max=1)
        await backend.aget("k")
        await asyncio.sleep(3)
        for _ in range(2):
            assert await lets_others_run(lambda: backend.aset("k", 1))
            assert await lets_others_run(lambda: backend.aget("k"))
            assert await lets_others_run(lambda: cache.get_or_set("k", bytes))
            assert await lets_others_run(lambda: users.get_many(["l"]))
            assert await lets_others_run(lambda: users.set("k", b"1"))
            await asyncio.sleep(7)

    sim.check(program, [0], timeline=f"at 2 s {fault} n0 n1; at 60 s heal")


def test_write_through_stops_waiting_for_hung_nodes_and_repairs_later():
    async def program(cluster):
        cache = await cluster.client()
        async with WriteThrough(cache, Table({})) as users:
            await users.set("k", b"old")
            await asyncio.sleep(3)
            await users.set("l", b"1")
            await asyncio.sleep(13 - now())
            await users.set("k", b"new")
            assert await users.get_many(["k", "l"]) == {"k": b"new", "l": b"1"}
            assert now() < 13.1
        assert await cache.get("k") is None

    sim.check(program, [0], timeline=HUNG)


@pytest.mark.parametrize("pause_s", [5, 5.1, 8])
@pytest.mark.parametrize("kind", ["plain", "counter", "siblings"])
def test_a_write_after_a_pause_does_not_fail_with_the_earlier_one(kind, pause_s):
    async def program(cluster):
        cache = await cluster.client()
        write = {
            "plain": lambda: cache.set("k", b"1"),
            "counter": lambda: cache.counter("k").add(1),
            "siblings": lambda: cache.siblings("k").write(b"1"),
        }[kind]
        await write()
        first = asyncio.create_task(write())
        for _ in range(5):
            await asyncio.sleep(0)
        time.sleep(pause_s)  # noqa: ASYNC251 - the process pauses, on virtual time
        await write()
        return (await asyncio.gather(first, return_exceptions=True))[0]

    assert isinstance(sim.check(program, [0], faults=0)[0], Unavailable | OutcomeUnknown)


def wait_of_a_standby(timeline, wait, **options):
    """Return whether the standby of a leader that works for 20 s gets the lock, and when its wait ends."""

    async def program(cluster):
        leader, standby = await cluster.client(), await cluster.client(**options)

        async def lead():
            async with leader.lock("leader", "60s"):
                await asyncio.sleep(20 - now())

        leading = asyncio.create_task(lead())
        await asyncio.sleep(1)
        try:
            async with standby.lock("leader", "30s", wait=wait):
                return True, now()
        except Unavailable:
            return False, now()
        finally:
            await leading

    return sim.check(program, [0], timeline=timeline)[0]


@pytest.mark.parametrize("options", [{}, {"call_timeout": 1}])
@pytest.mark.parametrize("timeline", ["at 5 s kill n0 n1; at 7 s heal", "at 2 s pause n0 n1; at 19 s heal"])
def test_a_standby_keeps_waiting_through_an_outage(timeline, options):
    assert wait_of_a_standby(timeline, None, **options) == (True, pytest.approx(20, abs=3))


def test_the_wait_for_a_lock_ends_in_an_outage_too():
    assert wait_of_a_standby("at 3 s kill n0 n1; at 9 s heal", 5) == (False, pytest.approx(6, abs=1))
