"""On a healthy cluster, slow code, many tasks, distance and cancellation break no call. All runs on virtual time."""

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import sim
from quorumcache import DeadlineExceeded, Misuse, Unavailable
from quorumcache.driver.exact import turn, update
from quorumcache.driver.runtime import handlers
from quorumcache.testing import LocalCluster


def play(program: Callable[..., Any]) -> Any:
    return sim.check(program, seeds=[0], timeline="at 0 s heal", events_max=10**7)[0]


async def clients_of(cluster: Any, count: int, round_trip_ms: int = 2) -> list[Any]:
    asyncio.get_running_loop().distance_us = round_trip_ms * 500
    return [await cluster.client(namespace="exact", serializer="json") for _ in range(count)]


def adding(seconds: float, *keys: str) -> Callable[..., Any]:
    """Return a transaction's function that adds 1 to each key, and takes `seconds`."""

    async def add(t: Any) -> None:
        numbers = await t.get_many(keys)
        await asyncio.sleep(seconds)
        for key in keys:
            t.set(key, numbers.get(key, 0) + 1)

    return add


async def behind_slow_work(cluster: Any) -> tuple[Any, asyncio.Future[Any]]:
    """Return a client, and four transactions of others that keep the key "k" busy for 2.5 more seconds."""
    client, *others = await clients_of(cluster, 5)
    work = asyncio.gather(*(other.transact(adding(1, "k")) for other in others))
    await asyncio.sleep(1.5)
    return client, work


async def seconds_for(call: Any) -> float:
    began_s = time.monotonic()
    await call
    return time.monotonic() - began_s


# --- slow code ---


@pytest.mark.parametrize(("clients_count", "tasks_count"), [(8, 1), (2, 4)])
def test_slow_transactions_waste_at_most_one_turn_however_long_the_line_is(
    clients_count: int, tasks_count: int
) -> None:
    async def program(cluster: Any) -> None:
        clients = await clients_of(cluster, clients_count) * tasks_count
        assert await seconds_for(asyncio.gather(*(each.transact(adding(12, "k")) for each in clients))) < 9 * 12.5
        assert await clients[0].get("k") == 8

    play(program)


def test_work_that_outlasts_its_turn_is_still_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes of 0.3.0 renew no turn."""
    monkeypatch.setattr(handlers, "renew", lambda *_: None)

    async def program(cluster: Any) -> None:
        clients = await clients_of(cluster, 3)
        assert await seconds_for(asyncio.gather(*(each.transact(adding(6, "k")) for each in clients))) < 30

    play(program)


@pytest.mark.parametrize("rival", ["incr", "transact", "cas"])
@pytest.mark.parametrize("clients_count", [1, 2])
def test_quick_changes_of_two_keys_do_not_starve_a_slow_transaction(rival: str, clients_count: int) -> None:
    async def program(cluster: Any) -> None:
        clients = await clients_of(cluster, clients_count)
        await clients[0].set_many({"a": 0, "b": 0})
        slow = asyncio.create_task(seconds_for(clients[0].transact(adding(1, "a", "b"))))

        async def change(key: str) -> None:
            while not slow.done():
                await asyncio.sleep(0.4)
                client = clients[-1]
                if rival == "cas":
                    await client.cas(key, number := await client.get(key), number + 1)
                else:
                    await (client.incr(key) if rival == "incr" else client.transact(adding(0, key, key + "2")))

        await asyncio.gather(change("a"), change("b"))
        assert await slow < 6

    play(program)


def test_transactions_that_only_read_a_changed_key_do_not_take_turns() -> None:
    async def program(cluster: Any) -> None:
        (client,) = await clients_of(cluster, 1)

        async def order(number: int) -> None:
            async def book(t: Any) -> None:
                t.set(f"order:{number}", await t.get("price"))
                await asyncio.sleep(1)

            await client.transact(book)

        orders = asyncio.gather(*map(order, range(10)))
        await asyncio.sleep(0.5)
        await client.set("price", 7)
        assert await seconds_for(orders) < 2

    play(program)


def test_a_function_that_waits_for_a_lock_leaves_its_turn_to_the_holder() -> None:
    async def program(cluster: Any) -> None:
        waiter, holder = await clients_of(cluster, 2)

        async def locking(t: Any) -> None:
            await adding(0.2, "k")(t)
            async with waiter.lock("lock", 60):
                pass

        waiting = asyncio.create_task(waiter.transact(locking))
        await asyncio.sleep(0.1)
        await holder.incr("k")  # So the second attempt has a turn.
        await asyncio.sleep(0.2)
        async with holder.lock("lock", 60):
            assert 0.05 < await seconds_for(holder.incr("k")) < 0.5
        await waiting

    play(program)


def test_the_timeout_of_an_async_update_is_for_each_read_and_write() -> None:
    async def program(cluster: Any) -> None:
        hasty = (await clients_of(cluster, 1))[0].namespace(timeout=1)
        calls = [hasty.update("k", lambda old: asyncio.sleep(0.4, (old or 0) + 1)) for _ in range(5)]
        assert sorted(await asyncio.gather(*calls)) == [1, 2, 3, 4, 5]

    play(program)


def test_a_function_that_hangs_in_its_turn_blocks_the_key_for_a_bounded_time() -> None:
    async def program(cluster: Any) -> None:
        client, work = await behind_slow_work(cluster)
        with turn.Turn(client._operations) as hanging:
            await hanging.wait(client._operations.slot("k"))
            assert 3 < await seconds_for(asyncio.gather(work, client.transact(adding(0, "k")))) < 5

    play(program)


def test_a_slow_plain_function_of_update_runs_once_and_later_in_its_callers_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(update, "PAUSE_S_MAX", -1)
    threads = []

    def count(number: int | None) -> int:
        threads.append(threading.current_thread())
        return (number or 0) + 1

    with LocalCluster(tls=False) as cluster, cluster.sync_client(namespace="exact", serializer="json") as client:
        assert [client.update("k", count) for _ in range(2)] == [1, 2]
    assert [each is threading.current_thread() for each in threads] == [False, True]


# --- the time in line ---


@pytest.mark.parametrize("call", ["set", "update", "transact"])
def test_a_time_to_live_does_not_run_out_in_line(call: str) -> None:
    async def program(cluster: Any) -> None:
        client, work = await behind_slow_work(cluster)
        hasty = client.namespace(ttl=1)
        arguments = {"set": ("k", 50), "update": ("k", lambda _: 50), "transact": (lambda t: t.set("k", 50),)}
        assert await seconds_for(getattr(hasty, call)(*arguments[call])) > 2
        assert await client.ttl("k") > 0.9
        await work

    play(program)


def test_a_time_to_live_does_not_run_out_in_the_window() -> None:
    async def program(cluster: Any) -> None:
        (client,) = await clients_of(cluster, 1, 400)
        plain = client.namespace("default")
        await plain.set_many({f"k{number}": 1 for number in range(1500)}, ttl=1.5)
        assert await plain.get("k1499") == 1

    play(program)


def test_changes_that_wait_for_one_key_delay_no_other_and_give_all_places_back() -> None:
    async def program(cluster: Any) -> None:
        client, work = await behind_slow_work(cluster)
        calls = asyncio.gather(work, *(client.incr("k") for _ in range(300)))
        await asyncio.sleep(0.1)
        assert await seconds_for(client.incr("other")) < 0.1
        with pytest.raises(DeadlineExceeded, match="nothing was sent"):
            await client.namespace(timeout=0.5).incr("k")
        await calls
        assert await client.get("k") == 304
        assert client._operations.engine.window.used == 0

    play(program)


def test_a_satellite_link_is_no_overload() -> None:
    async def program(cluster: Any) -> None:
        (client,) = await clients_of(cluster, 1, 700)
        for _ in range(10):
            await client.get("k")
        assert await seconds_for(client.get_many([f"k{number}" for number in range(1000)])) < 3

    play(program)


@pytest.mark.thorough
def test_64_distant_clients_of_one_writer_set_one_key_at_the_same_moment() -> None:
    async def program(cluster: Any) -> None:
        clients = [each.namespace("default") for each in await clients_of(cluster, 64, 400)]
        assert await seconds_for(asyncio.gather(*(each.set("k", 1) for each in clients))) < 1

    play(program)


# --- locks ---


@pytest.mark.parametrize("wait", [0, 4])
def test_300_rivals_in_its_own_client_do_not_cost_the_holder_its_lock(wait: float) -> None:
    async def program(cluster: Any) -> None:
        (client,) = await clients_of(cluster, 1, 80)
        async with client.lock("k", 3, renew=True) as lock:
            tries = [client.lock("k", 3, wait=wait).acquire() for _ in range(300)]
            errors = await asyncio.gather(*tries, return_exceptions=True)
            assert all(isinstance(each, Unavailable) and "others held" in str(each) for each in errors)
            assert not await lock.wait_lost(4)

    play(program)


@pytest.mark.parametrize("steps_count", [0, 1, 2])
def test_a_cancelled_release_frees_the_lock_although_the_client_is_busy_and_closes(steps_count: int) -> None:
    async def program(cluster: Any) -> None:
        client, other = await clients_of(cluster, 2)
        await (lock := client.lock("k", 60, renew=True)).acquire()
        writes = asyncio.gather(*(client.set(f"k{number}", 1) for number in range(100)), return_exceptions=True)
        release = asyncio.create_task(lock.release())
        for _ in range(steps_count):
            await asyncio.sleep(0)
        release.cancel()
        await asyncio.wait([release])
        await client.close()
        await writes
        assert await other.lock("k", 60, wait=0).acquire()

    play(program)


@pytest.mark.parametrize("renew", [False, True])
def test_a_holder_can_wait_for_the_loss_of_its_lock(renew: bool) -> None:
    def program(cluster: Any) -> None:
        client = cluster.sync_client(namespace="exact")
        (lock := client.lock("leader", 6, renew=renew)).acquire()
        assert not lock.wait_lost(8 if renew else 1)
        if renew:
            client.delete("leader")
        assert lock.wait_lost(5)
        assert client.exists("leader") != renew

    play(program)


def test_a_task_can_take_its_lock_again_after_a_delete() -> None:
    async def program(cluster: Any) -> None:
        (client,) = await clients_of(cluster, 1)
        token = await (first := client.lock("k", 60)).acquire()
        with pytest.raises(Misuse, match="would wait for itself"):
            await client.lock("k", 60).acquire()
        await client.delete("k")
        assert await client.lock("k", 60).acquire() > token
        assert not await first.release()

    play(program)


# --- watches and event loops ---


@pytest.mark.parametrize("namespace", ["default", "sets"])
@pytest.mark.parametrize(("timeout", "pause_s"), [(0, 0.1), (0.05, 0), (0, 6)])
def test_a_watch_that_is_polled_faster_than_a_round_trip_reports_the_change(
    namespace: str, timeout: float, pause_s: float
) -> None:
    async def program(cluster: Any) -> None:
        (client,) = await clients_of(cluster, 1, 200)
        space = client.namespace(namespace)
        async with space.watch("k", values=True) as watch, asyncio.timeout(20):
            await (space.set("k", 1) if namespace == "default" else space.set_("k").add("ada"))
            while (change := await watch.next(timeout)) is None:  # noqa: ASYNC110
                await asyncio.sleep(pause_s)
        assert change.key == "k"

    play(program)


def test_client_and_nodes_work_with_eager_tasks() -> None:
    async def main() -> None:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with LocalCluster(tls=False) as cluster:
            client = await cluster.client(namespace="exact")
            async with client, client.lock("lock", 60, renew=True), client.watch("k") as watch:
                for key in ("k1", "k2", "k3"):
                    assert await watch.next(0.15) is None
                    assert await client.get_or_set(key, lambda: b"v") == b"v"
                    assert (await watch.next(30)).key == key

    asyncio.run(main())
