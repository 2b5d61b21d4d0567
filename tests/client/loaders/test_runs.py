"""A loader belongs to its caller, unless it runs in the background. Most tests run in the simulator, with threads."""

import asyncio
import contextvars
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anyio
import pytest

import sim
from quorumcache import DeadlineExceeded, Misuse
from quorumcache.client.loaders import get_or_set
from quorumcache.client.loaders.get_or_set import LATE_RUNS_MAX
from quorumcache.client.loaders.run import loader_in_this_loop
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.exact.locks import Lock, LockBusy
from quorumcache.driver.loaders.loader_limit import BACKGROUND_RUNS_MAX, LOGGED_ERRORS_MAX
from quorumcache.driver.loaders.unstored import KEY_STREAK_MAX
from quorumcache.testing import LocalCluster
from tests.support.monitoring import until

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
        await cache.cached(lambda: runs.append(1), key="k", ttl=60, timeout=1)()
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
async def test_a_blocking_loader_that_is_slower_than_its_timeout_fills_its_key_with_few_runs(cache, blocking):
    runs = []

    def query(key):
        runs.append(key)
        time.sleep(3)
        return "tea"

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(40))
    in_pool = cache.cached(query, ttl=600, key="{key}", timeout=0.2, eagerness=0)
    in_background = cache.cached(query, ttl=600, key="{key}", timeout=0.2, eagerness=0, background=True)
    in_caller = partial(asyncio.to_thread, blocking.cached(query, ttl=600, key="{key}", timeout=0.2, eagerness=0))
    for key, function in [("pool", in_pool), ("background", in_background), ("caller", in_caller)]:
        calls = []
        for _ in range(40):
            calls.append(asyncio.ensure_future(function(key)))
            await asyncio.sleep(0.1)
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert ({type(each) for each in results[:25]}, set(results[32:])) == ({DeadlineExceeded}, {"tea"})
        assert (runs.count(key), "earlier runs" in str(results[20])) == (LATE_RUNS_MAX + 1, True)


@simulated
async def test_hung_loaders_do_not_keep_a_key_failing_after_their_backend_is_back(cache, blocking):
    runs, is_back = [], asyncio.Event()

    @cache.cached(ttl=600, key="k", timeout=0.2, background=True)
    def query():
        runs.append(1)
        time.sleep(0 if is_back.is_set() else 100)
        return "tea"

    async def call_for(seconds):
        for _ in range(seconds):
            (result,) = await asyncio.gather(query(), return_exceptions=True)
            await asyncio.sleep(0.8)
        return result

    assert (type(await call_for(20)), len(runs)) == (DeadlineExceeded, LATE_RUNS_MAX + 2)
    is_back.set()
    assert await call_for(5) == "tea"


@simulated
async def test_one_hung_key_leaves_the_loops_threads_to_others(cache, blocking):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    query = cache.cached(lambda: time.sleep(100), ttl=600, key="k", timeout=0.2)
    calls = []
    for _ in range(LATE_RUNS_MAX):
        calls.append(asyncio.ensure_future(query()))
        await asyncio.sleep(0.3)
    assert await asyncio.wait_for(asyncio.to_thread(int), 1) == 0
    assert {type(each) for each in await asyncio.gather(*calls, return_exceptions=True)} == {DeadlineExceeded}


@simulated
async def test_one_hung_key_leaves_background_places_to_others(cache, blocking):
    query = cache.cached(lambda: time.sleep(100), ttl=600, key="k", timeout=0.2, background=True)
    for _ in range(20):
        await asyncio.gather(query(), asyncio.sleep(1), return_exceptions=True)
    operations = cache._operations
    assert len(operations.engine.loads.late(operations.slot("k"))) > LATE_RUNS_MAX
    assert len(operations.connection.loader_limit.background) == LATE_RUNS_MAX


@simulated
async def test_a_worker_finds_its_late_result_with_its_next_call(cache, blocking):
    def work():
        with pytest.raises(DeadlineExceeded):
            blocking.get_or_set("k", lambda: time.sleep(3) or "late", 600, timeout=0.2)
        return blocking.get("k")

    assert await asyncio.to_thread(work) == "late"


@simulated
async def test_a_late_result_does_not_undo_a_write_or_a_delete(cache, blocking):
    query = cache.cached(lambda key: time.sleep(20) or "late", ttl=600, key="{key}", timeout=0.2)
    calls = asyncio.gather(*map(query, ["own", "other", "set", "kept"]), return_exceptions=True)
    await asyncio.sleep(1)
    await asyncio.gather(cache.delete("own"), cache.set("set", "new"), asyncio.to_thread(blocking.delete, "other"))
    await calls
    assert await cache.get_many(["own", "other", "set", "kept"]) == {"set": "new", "kept": "late"}
    assert cache.counts["results_overtaken"] == 3


@simulated
async def test_the_error_of_a_late_run_is_counted(cache, blocking):
    with pytest.raises(DeadlineExceeded):
        await cache.cached(lambda: time.sleep(1) or 1 / 0, key="k", ttl=60, timeout=0.2)()
    assert cache.counts["loader_errors_hidden"] == 1


@simulated
async def test_an_async_loader_finishes_within_its_background_timeout_after_its_callers_have_left(cache, blocking):
    runs = []

    @cache.cached(ttl=600, key="{seconds}", timeout=0.2, eagerness=0, background=True, background_timeout=5)
    async def report(seconds):
        runs.append(seconds)
        return await asyncio.sleep(seconds, "tea")

    for _ in range(4):
        for seconds in (3, 9):
            with pytest.raises(DeadlineExceeded):
                await report(seconds)
    await asyncio.sleep(10)
    assert (runs, await report(3), await cache.get("9")) == ([3, 9], "tea", None)
    with pytest.raises(Misuse, match="needs background=True"):
        cache.cached(background_timeout=5)


@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("namespace", ["default", "exact"])
@pytest.mark.parametrize("result", [None, b"x" * 200])
async def test_a_result_that_cannot_be_kept_ends_the_old_value(namespace, background, result):
    spaces = [NamespaceInfo("exact", "exact", value_bytes_max=100)]
    async with LocalCluster(tls=False, max_skew=0.02, value_bytes_max=100, namespaces=spaces) as cluster:
        cache, options = await cluster.client(namespace=namespace), STALE | {"keep_none": False}
        await cache.get_or_set("role", slow(0, b"admin"), **options)
        await asyncio.sleep(1.1)
        await cache.get_or_set("role", slow(0, result), background=background, **options)
        await asyncio.sleep(0.3)
        with pytest.raises(ZeroDivisionError):
            await cache.get_or_set("role", lambda: 1 / 0, background=background, **options)
        await cache.get_or_set("role", slow(0, b"guest"), **options)
        assert await cache.get("role") == b"guest"


async def test_a_key_whose_results_are_never_stored_gives_one_warning(client, caplog):
    async def self_defeating():
        await client.delete("secret")
        return b"v"

    for count in range(1, 2 * KEY_STREAK_MAX):
        await client.get_or_set("secret", self_defeating)
        await client.get_or_set(f"other{count}", slow(0, b"v"))
        assert client.counts["results_overtaken"] == count
        assert caplog.text.count("run again and again") == (count >= KEY_STREAK_MAX)
    assert "secret" not in caplog.text


async def test_a_result_that_an_outage_keeps_out_is_counted(failing_cluster):
    cache = await failing_cluster.client()
    for node in (0, 1):
        await failing_cluster.kill(node)
    assert await cache.get_or_set("k", slow(0, b"v")) == b"v"
    await until(lambda: cache.counts["results_unavailable"] == 1)


@pytest.mark.parametrize("begins", ["before the call", "after the read", "in the loader"])
async def test_a_loader_with_a_lock_does_not_wait_out_an_outage(begins, monkeypatch):
    async def fail_if(is_now, result=None):
        for node in (0, 1) * is_now:
            await cluster.make_byzantine(node, "silent")
        return result

    async def lock_or_value(*arguments):
        await fail_if(begins == "after the read")
        return await real(*arguments)

    real = get_or_set.lock_or_value
    monkeypatch.setattr(get_or_set, "lock_or_value", lock_or_value)
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")]) as cluster:
        cache, load = await cluster.client(), partial(fail_if, begins == "in the loader", b"v")
        await fail_if(begins == "before the call")
        assert await cache.get_or_set("k", load, 60, lock="exact", cache_timeout=0.2, timeout=4) == b"v"


async def test_a_waiter_for_a_loaders_lock_notices_an_outage_after_a_slow_attempt(monkeypatch):
    async def acquire(lock):
        attempts.append(lock)
        if len(attempts) == 2:
            for node in (0, 1):
                await cluster.make_byzantine(node, "silent")
            raise LockBusy("others hold the lock")
        await asyncio.sleep(5)

    attempts = []
    monkeypatch.setattr(Lock, "acquire", acquire)
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")]) as cluster:
        cache = await cluster.client()
        assert await cache.get_or_set("k", lambda: b"v", 60, lock="exact", cache_timeout=0.2, timeout=4) == b"v"
        assert len(attempts) == 2


async def test_a_slow_attempt_at_a_loaders_lock_is_no_outage(monkeypatch):
    async def acquire_slowly(lock):
        await asyncio.sleep(1)
        return await acquire(lock)

    acquire, runs = Lock.acquire, []
    monkeypatch.setattr(Lock, "acquire", acquire_slowly)
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")]) as cluster:
        clients, options = [await cluster.client() for _ in range(3)], {"lock": "exact", "cache_timeout": 0.5}
        calls = [each.get_or_set("k", lambda: runs.append(1) or b"v", 60, eagerness=0, **options) for each in clients]
        assert (await asyncio.gather(*calls), runs) == ([b"v"] * 3, [1])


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
        time.sleep(20)

    def work():
        for wanted in (keys, keys[:1]):
            time.sleep(2)
            assert {blocking.get_or_set(key, hang, timeout=1, background=True, **STALE) for key in wanted} == {"old"}
        assert (len(runs), blocking.counts["refreshes_skipped"]) == (BACKGROUND_RUNS_MAX, 3)
        assert blocking.get_or_set("missing", threading.get_ident, background=True) == threading.get_ident()
        time.sleep(20)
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
