"""Locks report if they ended too early, last as long as the work if renewed, and do not wait for themselves."""

import asyncio
import contextvars
import os
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fastapi
import httpx
import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import LockLost, Misuse, Unavailable
from quorumcache.testing import LocalCluster
from tests.support.user_program import run_program, write_cluster_files


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    spaces = [NamespaceInfo("locks", "exact")]
    async with LocalCluster(tls=False, max_skew=0.02, op_time=5.0, grace=0.05, namespaces=spaces) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster: LocalCluster) -> Client:
    return (await cluster.client()).namespace("locks")


async def test_a_lock_that_ran_out_is_reported(client: Client) -> None:
    with pytest.raises(LockLost, match="renew=True"):
        async with client.lock("job", 0.1):
            await asyncio.sleep(0.2)


async def test_the_error_of_the_block_is_not_hidden(client: Client) -> None:
    async def work() -> None:
        async with client.lock("job", 0.1):
            await asyncio.sleep(0.2)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError) as raised:
        await work()
    assert "LockLost" in raised.value.__notes__[0]


async def test_a_block_may_release_its_lock(client: Client) -> None:
    async with client.lock("job", 30) as lock:
        assert await lock.release()


async def test_a_renewed_lock_lasts_as_long_as_the_work(cluster: LocalCluster, client: Client) -> None:
    other = (await cluster.client()).namespace("locks")
    async with client.lock("job", 1.5, renew=True) as lock:
        first = lock.token
        with pytest.raises(Unavailable, match="others held the lock"):
            await other.lock("job", 1.5, wait=2.5).acquire()
        assert lock.token > first
    async with other.lock("job", 1.5, wait=5):
        pass


async def test_a_renewed_lock_that_somebody_deleted_is_reported(client: Client) -> None:
    with pytest.raises(LockLost):
        async with client.lock("job", 0.5, renew=True):
            await client.delete("job")


async def test_a_task_does_not_wait_for_itself(client: Client) -> None:
    async with client.lock("job", 30):
        with pytest.raises(Misuse, match="this task holds the lock"):
            await client.lock("job", 30).acquire()
        with pytest.raises(Unavailable):  # With `wait=0`, the caller does not want to wait.
            await client.lock("job", 30, wait=0).acquire()
        waiting = asyncio.create_task(client.lock("job", 30).acquire())
        await asyncio.sleep(0.05)
        assert not waiting.done()
    assert await waiting


async def test_blocking_locks_do_the_same(cluster: LocalCluster) -> None:
    def work() -> None:
        with SyncClient(cluster.signed, key=cluster.writers["default"]) as client:
            locks = client.namespace("locks")
            with locks.lock("job", 30), pytest.raises(Misuse, match="this thread holds the lock"):
                locks.lock("job", 30).acquire()
            with pytest.raises(LockLost), locks.lock("job", 30):
                locks.delete("job")
            with pytest.raises(ZeroDivisionError), locks.lock("job", 30, renew=True):
                raise ZeroDivisionError

    await asyncio.to_thread(work)


@pytest.mark.parametrize("is_shared", [False, True], ids=["own objects", "one object"])
async def test_requests_take_turns_at_a_lock_in_a_blocking_dependency(cluster: LocalCluster, is_shared: bool) -> None:
    """FastAPI gives the second request the thread that took the lock for the first one."""
    cache = await asyncio.to_thread(SyncClient, cluster.signed, key=cluster.writers["default"], namespace="locks")
    shared, app = cache.lock("report", 600), fastapi.FastAPI()
    has_begun, steps = asyncio.Event(), list[str]()

    def locked() -> Iterator[None]:
        with shared if is_shared else cache.lock("report", 600):
            yield

    @app.get("/report", dependencies=[fastapi.Depends(locked)])
    async def report() -> None:
        steps.append("in")
        has_begun.set()
        await asyncio.sleep(0.2)
        steps.append("out")

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as visitor:
        first = asyncio.ensure_future(visitor.get("/report"))
        await has_begun.wait()
        answers = await asyncio.gather(first, *(visitor.get("/report") for _ in range(3)))
    assert ([each.status_code for each in answers], steps) == ([200] * 4, ["in", "out"] * 4)
    assert not await asyncio.to_thread(cache.exists, "report")
    await asyncio.to_thread(cache.close)


async def test_a_thread_does_not_wait_for_itself_in_a_copied_context(cluster: LocalCluster) -> None:
    def work() -> None:
        with SyncClient(cluster.signed, key=cluster.writers["default"], namespace="locks") as cache:
            (lock := cache.lock("job", 600, wait=30)).acquire()
            for again in (lock, cache.lock("job", 600, wait=30)):
                with pytest.raises(Misuse):
                    contextvars.copy_context().run(again.acquire)
            assert lock.release()

    await asyncio.to_thread(work)


async def test_a_request_that_waited_in_vain_neither_frees_nor_keeps_the_lock(cluster: LocalCluster) -> None:
    def work() -> None:
        client = SyncClient(cluster.signed, key=cluster.writers["default"], namespace="locks")
        with client as cache, ThreadPoolExecutor(1) as pool:

            def as_request(*call: Any) -> Any:
                return pool.submit(contextvars.Context().run, *call).result()

            as_request((lock := cache.lock("job", 600, wait=0.1)).__enter__)
            with pytest.raises(Unavailable, match="others held the lock"):
                as_request(lock.acquire)
            assert (as_request(lock.release), cache.exists("job")) == (False, True)
            as_request(lock.__exit__, None, None, None)
            assert not cache.exists("job")

    await asyncio.to_thread(work)


async def test_updates_of_one_key_wait_for_each_other(cluster: LocalCluster) -> None:
    """Concurrent updates of one key lose nothing. Errors of the function that computes the value reach the caller."""
    clients = [(await cluster.client(serializer="json")).namespace("locks") for _ in range(3)]

    async def later(value: int | None) -> int:
        await asyncio.sleep(0)
        return (value or 0) + 1

    await asyncio.gather(*(each.update("n", lambda value: (value or 0) + 1) for each in clients for _ in range(5)))
    await clients[0].update("n", later)
    await clients[0].update("n", lambda value: later(value))
    assert await clients[1].get("n") == 17
    with pytest.raises(ZeroDivisionError):
        await clients[0].update("n", lambda value: value // 0)
    assert await clients[1].get("n") == 17


async def test_a_late_holder_leaves_the_next_holder_of_one_object_alone(client: Client) -> None:
    lock, second_is_in = client.lock("job", 60), asyncio.Event()

    async def first() -> None:
        async with lock:
            await lock.extend(0.01)
            has_run_out.set()
            await second_is_in.wait()
            assert (lock.token, lock.left) == (0, 0)

    has_run_out = asyncio.Event()
    late = asyncio.ensure_future(first())
    await has_run_out.wait()
    token = await asyncio.wait_for(lock.acquire(), 60)
    second_is_in.set()
    with pytest.raises(LockLost):
        await late
    assert lock.token == token
    assert await asyncio.wait_for(lock.release(), 60)


async def test_a_task_whose_acquire_was_refused_cannot_release_or_extend(client: Client) -> None:
    async def other() -> bool:
        with pytest.raises(Misuse):
            await lock.acquire()
        with pytest.raises(LockLost):
            await lock.extend()
        return await lock.release()

    async with client.lock("job", 60) as lock:
        assert not await asyncio.create_task(other())
        assert await client.exists("job")


@pytest.mark.parametrize("call", ["acquire", "release"])
@pytest.mark.parametrize("has_run", [False, True])
async def test_an_interrupted_blocking_call_leaves_the_lock_free(
    cluster: LocalCluster, client: Client, call: str, has_run: bool
) -> None:
    def work() -> None:
        with SyncClient(cluster.signed, key=cluster.writers["default"], namespace="locks") as blocking:
            lock = blocking.lock("job", 600, renew=True)
            if call == "release":
                lock.acquire()

            thread = blocking._thread

            def interrupted(coroutine: Any) -> None:
                del thread.run
                thread.run(coroutine) if has_run else coroutine.close()
                raise KeyboardInterrupt

            thread.run = interrupted  # type: ignore[method-assign]
            blocking._dispatcher.keeper.callers.append(None)  # Beside another call, this one goes to the event loop.
            with pytest.raises(KeyboardInterrupt):
                getattr(lock, call)()
            assert not lock.token
            blocking.lock("job", 600, wait=60).acquire()

    await asyncio.to_thread(work)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
async def test_a_forked_process_neither_holds_nor_releases_its_parents_lock(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    write_cluster_files(cluster, tmp_path)
    text = """
        locks = connect(namespace="locks")
        atexit.register(locks.close)
        with locks.lock("job", 600, wait=0, renew=True) as lock:
            if not (child := os.fork()):
                say([lock.token, lock.release()])
                try:
                    lock.acquire()
                except Unavailable:
                    sys.exit()
            os.waitpid(child, 0)
            say(locks.exists("job"))
    """
    assert await asyncio.to_thread(run_program, tmp_path, text) == [[0, False], True]
