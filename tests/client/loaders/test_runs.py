"""A loader belongs to its caller, unless it runs in the background. Most tests run in the simulator, with threads."""

import asyncio
import contextvars
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

import sim
from quorumcache import DeadlineExceeded
from quorumcache.client.loaders.run import loader_in_this_loop
from quorumcache.driver.runtime.loader_limit import BACKGROUND_RUNS_MAX, LOGGED_ERRORS_MAX

STALE = {"ttl": 1, "stale": "1h", "eagerness": 0}


def simulated(program):
    """Turn `program(cache, blocking_cache)` into a test."""

    async def main(cluster):
        blocking = await asyncio.to_thread(cluster.sync_client, serializer="json")
        await asyncio.sleep(1)
        await program(await cluster.client(serializer="json"), blocking)

    def test():
        sim.check(main, seeds=[0], faults=0)

    return test


def slow(seconds, value):
    return lambda: asyncio.sleep(seconds, value)


@simulated
async def test_if_the_caller_leaves_its_loader_ends_first_and_one_of_500_waiters_takes_over(cache, blocking):
    events = []

    async def request(number):
        async def load():
            events.append(f"load {number}")
            try:
                return await asyncio.sleep(1, number)
            finally:
                await asyncio.sleep(0.1)
                events.append(f"rollback {number}")

        try:
            return await cache.get_or_set("k", load, 60)
        finally:
            events.append(f"close {number}")

    first, *others = [asyncio.create_task(request(number)) for number in range(501)]
    await asyncio.sleep(0.5)
    first.cancel()
    assert await asyncio.gather(*others) == [500] * 500
    assert events[:5] == ["load 0", "load 500", "rollback 0", "close 0", "rollback 500"]
    assert first.cancelled()


async def test_a_cancel_scope_of_anyio_lets_the_loader_clean_up(client):
    steps = []

    async def load():
        scope.cancel()
        try:
            await asyncio.Event().wait()
        finally:
            steps.extend([await asyncio.sleep(0, step) for step in range(20)])

    with anyio.CancelScope() as scope:
        await client.get_or_set("k", load)
    assert (len(steps), scope.cancelled_caught) == (20, True)


@simulated
async def test_a_cancelled_caller_stays_until_its_thread_has_ended(cache, blocking):
    ended = []

    @cache.cached(ttl=60, key=lambda seconds: "k")
    def load(seconds):
        time.sleep(seconds)
        ended.append(seconds)
        return seconds

    first, second = asyncio.create_task(load(10)), asyncio.create_task(load(1))
    for _ in range(3):
        await asyncio.sleep(0.2)
        first.cancel()
    assert (await second, first.done()) == (1, False)
    await asyncio.wait([first])
    assert (ended, first.cancelled(), await cache.get("k")) == ([1, 10], True, 1)


@simulated
async def test_a_loader_that_waits_for_a_thread_never_begins_after_its_timeout(cache, blocking):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    busy, runs = asyncio.create_task(asyncio.to_thread(time.sleep, 10)), []
    with pytest.raises(DeadlineExceeded):
        await cache.cached(lambda: runs.append(1), key="k", timeout=1)()
    assert not busy.done()
    await asyncio.sleep(20)
    assert not runs


@simulated
async def test_a_busy_key_recovers_from_a_hung_run_with_one_further_run(cache, blocking):
    runs, calls = [], []

    async def load():
        runs.append(1)
        return await asyncio.sleep(3600 if len(runs) == 1 else 0.5, "tea")

    for _ in range(50):
        calls.append(asyncio.create_task(cache.get_or_set("k", load, 600, timeout=2)))
        await asyncio.sleep(0.07)
    assert set((await asyncio.gather(*calls, return_exceptions=True))[10:]) == {"tea"}
    assert len(runs) == 2


@simulated
async def test_only_one_caller_waits_for_an_early_run(cache, blocking):
    await cache.get_or_set("k", slow(1, "old"), 60)
    calls = [cache.get_or_set("k", slow(1, "new"), 60, eagerness=1e9) for _ in range(3)]
    assert await asyncio.gather(*calls) == ["new", "old", "old"]


@simulated
async def test_both_clients_serve_a_stale_value_while_one_run_renews_it(cache, blocking):
    tenant, runs = contextvars.ContextVar("tenant"), []

    def load(name):
        runs.append(name)
        time.sleep(5)
        return tenant.get()

    first, second = (each.cached(load, key="k:{name}", background=True, **STALE) for each in (cache, blocking))
    for call in (lambda: first("async"), lambda: asyncio.to_thread(second, "blocking")):
        tenant.set("old")
        await call()
        await asyncio.sleep(2)
        tenant.set("new")
        assert await asyncio.wait_for(asyncio.gather(call(), call(), call()), 0.5) == ["old"] * 3
        await asyncio.sleep(5.5)
        assert await call() == "new"
    assert runs == ["async", "async", "blocking", "blocking"]


@simulated
async def test_nobody_joins_an_overdue_background_run_and_it_stores_nothing(cache, blocking):
    async def stubborn():
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            return await asyncio.sleep(10, "late")

    for loader in (slow(0, "old"), stubborn, slow(0, "new")):
        assert await cache.get_or_set("k", loader, timeout=2, background=True, **STALE) == "old"
        await asyncio.sleep(3)
    await asyncio.sleep(10)
    assert await cache.get_or_set("k", slow(0, "next"), background=True, **STALE) == "new"
    assert cache.counts["loader_errors_hidden"] == 1


@simulated
async def test_hung_threads_count_as_background_runs_and_do_not_delay_close(cache, blocking):
    keys, runs = [f"k{number}" for number in range(BACKGROUND_RUNS_MAX + 2)], []
    await asyncio.gather(*(cache.get_or_set(key, slow(0, "old"), **STALE) for key in keys))

    def hang():
        runs.append(1)
        time.sleep(100)

    def work():
        for wanted in (keys, keys[:1]):
            time.sleep(2)
            assert {blocking.get_or_set(key, hang, timeout=1, background=True, **STALE) for key in wanted} == {"old"}
        assert (len(runs), blocking.counts["refreshes_skipped"]) == (BACKGROUND_RUNS_MAX, 3)
        assert blocking.get_or_set("missing", threading.get_ident, background=True) == threading.get_ident()
        time.sleep(100)
        blocking.get_or_set("k0", hang, background=True, **STALE)
        time.sleep(1)
        began_s = time.monotonic()
        blocking.close()
        assert (len(runs), time.monotonic() - began_s < 5) == (BACKGROUND_RUNS_MAX + 1, True)

    await asyncio.to_thread(work)


@simulated
async def test_a_time_limit_ends_only_its_own_job(cache, blocking):
    class SoftTimeLimitExceeded(Exception):
        pass

    def limited():
        time.sleep(1)
        raise ConnectionError from SoftTimeLimitExceeded()

    await cache.get_or_set("k", slow(0, "old"), **STALE)
    await asyncio.sleep(2)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(cache.get_or_set("k", slow(5, "late"), **STALE), 1)
    with pytest.raises(ConnectionError):
        await cache.cached(limited, key="k", **STALE)()
    job = asyncio.create_task(asyncio.to_thread(blocking.get_or_set, "k", limited, **STALE))
    await asyncio.sleep(0.5)
    assert await asyncio.to_thread(blocking.get_or_set, "k", lambda: "new", **STALE) == "new"
    with pytest.raises(ConnectionError):
        await job


def test_a_cached_value_does_not_hide_the_error_of_a_signals_handler(sync_client):
    def handler(*_):
        raise ZeroDivisionError

    sync_client.get_or_set("signal", lambda: b"old", 60)
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(ZeroDivisionError):
            sync_client.get_or_set("signal", lambda: signal.raise_signal(signal.SIGUSR1), 60, eagerness=1e15)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_a_background_thread_does_not_keep_the_program_from_exiting(sync_client):
    assert sync_client.get_or_set("daemon", lambda: b"%d" % threading.current_thread().daemon, background=True) == b"1"


@pytest.mark.parametrize("background", [False, True])
async def test_a_hidden_error_counts_once_for_each_run_and_does_not_flood_the_log(client, caplog, background):
    async def broken():
        await asyncio.sleep(0.02)
        raise ConnectionResetError

    await client.get_or_set("k", slow(0, b"old"), **STALE)
    await asyncio.sleep(1.1)
    for _ in range(LOGGED_ERRORS_MAX + 2):
        calls = [client.get_or_set("k", broken, background=background, **STALE) for _ in range(3)]
        assert await asyncio.gather(*calls) == [b"old"] * 3
        await asyncio.sleep(0.05)
    assert client.counts["loader_errors_hidden"] == LOGGED_ERRORS_MAX + 2
    assert caplog.text.count("failed with ConnectionResetError") == LOGGED_ERRORS_MAX


async def test_a_loader_for_another_loop_ends_before_its_caller(client):
    begun, events = asyncio.Event(), []

    async def load():
        try:
            begun.set()
            await asyncio.sleep(3600)
        finally:
            events.append(await asyncio.sleep(0.1, "rollback"))

    async def request():
        async with loader_in_this_loop(load) as relayed:
            await client.get_or_set("k", relayed)

    task = asyncio.create_task(request())
    await begun.wait()
    task.cancel()
    await asyncio.wait([task])
    assert (events, task.cancelled()) == (["rollback"], True)
