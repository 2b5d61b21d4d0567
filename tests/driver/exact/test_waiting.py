"""Locks, changes, transactions and updates wait in one queue (§17, "Turns")."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from quorumcache import Client, Unavailable
from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.driver.exact.compare_and_set import incr
from quorumcache.driver.exact.transaction import Transaction
from quorumcache.driver.exact.turn import Turn
from quorumcache.frameworks.entries import Entries
from quorumcache.testing import LocalCluster


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(tls=False, op_time=5.0) as cluster:
        yield cluster


async def clients_of(cluster: LocalCluster, count: int) -> list[Client]:
    return [(await cluster.client()).namespace("exact", serializer="json") for _ in range(count)]


def requests_count(cluster: LocalCluster, *kinds: str) -> int:
    return sum(cluster.node(0).node.request_counts.get(kind, 0) for kind in kinds)


@pytest.mark.parametrize("clients_count", [1, 4])
@pytest.mark.parametrize("hold_s", [0.2, 2])
async def test_workers_in_a_loop_get_a_lock_in_turn(cluster: LocalCluster, clients_count: int, hold_s: float) -> None:
    clients, order = await clients_of(cluster, clients_count), []

    async def work(number: int) -> None:
        await asyncio.sleep(0.02 * number)
        for _ in range(3):
            async with clients[number % clients_count].lock("job", 60):
                order.append(number)
                await asyncio.sleep(hold_s)

    await asyncio.gather(*map(work, range(4)))
    assert order == [0, 1, 2, 3] * 3


@pytest.mark.thorough
async def test_a_waiter_keeps_its_place_for_minutes_and_is_quiet(cluster: LocalCluster, monkeypatch) -> None:
    clients, order, asked, send = await clients_of(cluster, 3), [], [], ClientContext.send

    def counting(self: ClientContext, nodes: tuple[int, ...], request: m.Request) -> None:
        """Count at the clients, because a node handles a held request twice."""
        asked.extend(node for node in nodes if type(request) is m.AskTurn)
        send(self, nodes, request)

    monkeypatch.setattr(ClientContext, "send", counting)

    async def work(number: int) -> None:
        await asyncio.sleep(20 * number)
        async with clients[number].lock("job", 600):
            order.append(number)
            await asyncio.sleep(0 if number else 90)

    await asyncio.gather(*map(work, range(3)))
    assert order == [0, 1, 2]
    assert requests_count(cluster, "Vote", "VoteAll") < 10
    assert 0 < asked.count(0) < 120


async def test_waiters_that_leave_or_die_do_not_delay_a_lock(cluster: LocalCluster) -> None:
    holder, cancelled, impatient, closed, last = await clients_of(cluster, 5)
    await (lock := holder.lock("job", 60)).acquire()
    waits = []
    for client in (cancelled, impatient, closed, last):
        waits.append(asyncio.create_task(client.lock("job", 60, wait=0.3 if client is impatient else None).acquire()))
        await asyncio.sleep(0.2)
    waits[0].cancel()
    await closed.close()
    await asyncio.wait(waits[:3])
    assert all(each.cancelled() or each.exception() for each in waits[:3])
    await lock.release()
    assert await asyncio.wait_for(waits[3], 0.25)


async def test_more_waiters_than_the_window_has_places_do_not_block_the_release(cluster: LocalCluster) -> None:
    (client,) = await clients_of(cluster, 1)
    await (lock := client.lock("job", 60)).acquire()
    waits = [asyncio.create_task(client.lock("job", 60).acquire()) for _ in range(300)]
    await asyncio.sleep(1)
    assert await asyncio.wait_for(lock.release(), 1)
    done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    assert len(done) == 1
    for each in waits:
        each.cancel()
    await asyncio.wait(waits)


async def test_a_waiter_gets_a_lock_that_expires(cluster: LocalCluster) -> None:
    dead, waiter = await clients_of(cluster, 2)
    await dead.lock("job", 10).acquire()
    assert await asyncio.wait_for(waiter.lock("job", 10).acquire(), 10.5)


@pytest.mark.parametrize("clients_count", [1, 4])
async def test_transactions_of_one_key_do_not_fight(cluster: LocalCluster, clients_count: int) -> None:
    clients, runs = await clients_of(cluster, clients_count), []

    async def record(number: int) -> None:
        async def count(t: Transaction) -> None:
            runs.append(number)
            if await t.get(f"event:{number}") is None:
                t.set("used", await t.get("used", 0) + 1)
                t.set(f"event:{number}", True)

        await clients[number % clients_count].transact(count)

    await asyncio.gather(*map(record, range(40)))
    assert await clients[0].get("used") == 40
    assert len(runs) <= 2.2 * 40


async def test_a_slow_update_gets_its_turn_among_quick_increments(cluster: LocalCluster) -> None:
    slow, *quick = await clients_of(cluster, 3)
    runs = []

    async def double(old: Any) -> Any:
        runs.append(old)
        await asyncio.sleep(0.1)
        return old

    async def count(client: Client) -> None:
        while not updating.done():
            await client.incr("n")
            await asyncio.sleep(0.01)

    await slow.incr("n")
    updating = asyncio.create_task(slow.update("n", double))
    await asyncio.gather(updating, *map(count, quick))
    assert len(runs) <= 3


async def test_the_plain_changes_of_several_processes_take_turns(cluster: LocalCluster) -> None:
    clients = [await cluster.client() for _ in range(4)]
    await clients[0].set("n", b"")

    async def work(number: int) -> None:
        entries = Entries(SimpleNamespace(_twin=clients[number]), None)
        for _ in range(8):
            await entries.change(b"n", lambda value: value + b"%d" % number, 600, lambda _: True)

    await asyncio.gather(*map(work, range(4)))
    order = await clients[0].get("n")
    assert sorted(order) == sorted(b"0123" * 8)
    assert len(set(order[12:16])) == 4


@pytest.mark.parametrize("call", ["incr", "transact"])
async def test_a_call_that_times_out_in_the_queue_does_not_take_effect_later(cluster: LocalCluster, call: str) -> None:
    holder, client = await clients_of(cluster, 2)
    hasty = client.namespace(timeout=0.3)
    with Turn(holder._operations) as turn:
        await turn.wait(holder._operations.slot("n"))
        with pytest.raises(Unavailable, match="nothing was sent"):
            await (hasty.incr("n") if call == "incr" else hasty.transact(lambda t: t.set("n", 1)))
    await asyncio.sleep(1)
    assert await client.get("n") is None


async def test_a_turn_does_not_wait_for_the_queued_changes_of_its_own_client(cluster: LocalCluster) -> None:
    other, client = await clients_of(cluster, 2)
    slot = client._operations.slot("n")
    with Turn(other._operations) as first, Turn(client._operations) as second:
        await first.wait(slot)
        waiting = asyncio.create_task(second.wait(slot))
        await asyncio.sleep(0.1)
        queued = asyncio.create_task(incr(client._operations, "n", 1, None))
        await asyncio.sleep(0.1)
        first.leave()
        await waiting
        assert await asyncio.wait_for(client.add("n", 10), 0.5)
        await asyncio.sleep(0.1)
        assert not queued.done()
    assert await asyncio.wait_for(queued, 0.5) == 11
