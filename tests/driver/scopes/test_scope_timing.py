"""How long a scope uses a read, and how it ends (docs/python/scopes.md). Most tests run on virtual time."""

import asyncio
import contextlib
import gc
import os
import sys
import tracemalloc
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

import sim
from quorumcache import Client, Misuse, PermissionDenied, SyncClient, Unavailable
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.scopes.scope import Scope, context_without_scope
from quorumcache.driver.scopes.scope_block import AsyncBlock
from quorumcache.testing import LocalCluster


def play(program: Any, round_trip_ms: float = 20, **options: Any) -> Any:
    return sim.check(program, [0], faults=0, round_trip_ms=round_trip_ms, **options)[0]


def elsewhere(call: Any) -> asyncio.Task[Any]:
    return asyncio.create_task(call, context=context_without_scope())


@pytest.fixture
def cluster() -> Any:
    """A cluster whose default writer may not change the namespace "closed"."""
    closed = [NamespaceInfo("exact", "exact"), NamespaceInfo("closed", writers=("other",))]
    with LocalCluster(f=0, tls=False, op_time=30.0, writers=("default", "other"), namespaces=closed) as running:
        yield running


# --- the age of reads ---


@pytest.mark.parametrize(("round_trip_ms", "age_s"), [(2, 0.05), (100, 0.3), (450, 1.0)])
def test_a_read_is_used_for_50_ms_or_three_round_trips_up_to_a_second(round_trip_ms: float, age_s: float) -> None:
    async def program(cluster: Any) -> float:
        cache, clock = await cluster.client(), asyncio.get_running_loop().time
        await cache.set("k", b"1")
        async with cache.scope():
            began_s = clock()
            await cache.get("k")
            for _ in range(1000):
                asked_s = clock()
                assert await cache.get("k") == b"1"
                if clock() > asked_s:
                    break
                await asyncio.sleep(0.005)
        return asked_s - began_s

    assert play(program, round_trip_ms) == pytest.approx(age_s, rel=0.15)


def test_one_slow_read_does_not_make_the_nodes_count_as_distant() -> None:
    async def program(cluster: Any) -> bytes | None:
        cache = await cluster.client()
        async with cache.scope():
            await cache.get("quick")
            await asyncio.sleep(2)
            await cache.get("k", strict=True)
            await elsewhere(cache.set("k", b"new"))
            return await cache.get("k")

    assert play(program, 2, timeline="at 1.9 s cut n0 n1; at 2.3 s heal") == b"new"


def test_a_scope_shows_no_expired_value() -> None:
    async def program(cluster: Any) -> list[bytes | None]:
        cache = await cluster.client()
        async with cache.scope(defer_writes=True):
            await cache.set("k", b"1", ttl=0.02)
            return [await cache.get("k"), await asyncio.sleep(0.03), await cache.get("k")]

    assert play(program, 2) == [b"1", None, None]


# --- the end ---


def test_a_scope_in_a_closed_generator_waits_for_its_writes() -> None:
    async def program(cluster: Any) -> bytes | None:
        cache = await cluster.client()

        async def export() -> Any:
            async with cache.scope(defer_writes=True):
                for _ in range(100):
                    yield await cache.set("progress", b"at work")
                    await asyncio.sleep(0)

        async with contextlib.aclosing(export()) as rows:
            for _ in range(3):
                await anext(rows)
        await cache.set("progress", b"stopped")
        await asyncio.sleep(5)
        return await cache.get("progress")

    assert play(program) == b"stopped"


@pytest.mark.parametrize("ending", [SystemExit, KeyboardInterrupt])
def test_an_async_scope_waits_for_its_writes_when_the_program_exits(cluster: LocalCluster, ending: type) -> None:
    async def command() -> None:
        async with Client(cluster.signed, key=cluster.writers["default"]) as cache, cache.scope(defer_writes=True):
            await cache.set(ending.__name__, b"done")
            raise ending

    with pytest.raises(ending):
        asyncio.run(command())
    assert cluster.sync_client().get(ending.__name__) == b"done"


@pytest.mark.parametrize("status", [0, 3])
def test_a_program_whose_deferred_write_failed_does_not_exit_with_0(
    cluster: LocalCluster, status: int, caplog: pytest.LogCaptureFixture
) -> None:
    cache = cluster.sync_client(namespace="closed")
    with pytest.raises(SystemExit) as caught, cache.scope(defer_writes=True):  # noqa: PT012
        cache.delete("session")
        sys.exit(status)
    assert "no right" in (caplog.text if status else caught.value.code)
    assert not status or caught.value.code == status


@pytest.mark.parametrize("interrupts_count", [1, 2])
def test_only_a_second_interrupt_ends_the_wait_for_the_writes(
    cluster: LocalCluster, interrupts_count: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cache, gate, waits, result = cluster.sync_client(), Future[None](), [], Future.result
    write_values = cache._twin._operations.write_values

    async def held_back(*given: Any) -> Any:
        await asyncio.wrap_future(gate)
        return await write_values(*given)

    def interrupted(future: Future[Any], timeout: float | None = None) -> Any:
        if not future.done():
            waits.append(future)
            if len(waits) <= interrupts_count:
                raise KeyboardInterrupt
            gate.set_result(None)
        return result(future, timeout)

    with monkeypatch.context() as patch:
        patch.setattr(cache._twin._operations, "write_values", held_back)
        with pytest.raises(KeyboardInterrupt), cache.scope(defer_writes=True):  # noqa: PT012
            cache.set(f"interrupted {interrupts_count}", b"1")
            patch.setattr(Future, "result", interrupted)
    assert cache.exists(f"interrupted {interrupts_count}") == (interrupts_count == 1)
    assert ("may be lost" in caplog.text) == (interrupts_count == 2)
    gate.cancel()


def test_the_error_of_deferred_writes_has_all_failed_keys(cluster: LocalCluster) -> None:
    cache, items = cluster.sync_client(namespace="closed"), {f"price:{number}": b"1" for number in range(1500)}
    with pytest.raises(PermissionDenied) as caught, cache.scope(defer_writes=True):
        cache.set_many(items)
    assert caught.value.failed.keys() == items.keys()


def test_a_job_whose_deferred_writes_keep_failing_gets_their_error(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.driver.scopes.scope.FAILED_KEYS_MAX", 8)
    cache, begun = cluster.sync_client(namespace="closed"), set()
    with cache.scope(defer_writes=True), pytest.raises(PermissionDenied) as caught:  # noqa: PT012
        for number in range(2000):
            cache.set(str(number), b"1")
            begun.add(str(number))
    assert caught.value.failed.keys() == begun


def test_deferred_writes_that_have_failed_do_not_keep_their_values() -> None:
    with LocalCluster(f=0, tls=False) as stopped:
        stopped.run(stopped.kill(0))
        cache = SyncClient(stopped.signed, key=stopped.writers["default"], connect_timeout=0.05)
        tracemalloc.start()
        gc.disable()  # `collect` does nothing while another thread collects.
        try:
            with pytest.raises(Unavailable), cache.scope(defer_writes=True):  # noqa: PT012
                for number in range(100):
                    cache.set(f"image:{number}", os.urandom(900_000))
                gc.collect()
                kept_mib = tracemalloc.get_traced_memory()[0] >> 20
        finally:
            gc.enable()
            tracemalloc.stop()
            cache.close()
    assert kept_mib < 50


def test_no_write_is_deferred_under_gevent(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = cluster.sync_client(namespace="closed")
    cache.get("first")
    monkeypatch.setitem(
        sys.modules,
        "gevent.monkey",
        SimpleNamespace(is_anything_patched=lambda: True, is_module_patched=lambda name: True),
    )
    with cache.scope(defer_writes=True), pytest.raises(PermissionDenied):
        cache.set("k", b"1")


def test_a_scope_that_is_in_use_cannot_be_entered_again(cluster: LocalCluster) -> None:
    with (block := cluster.sync_client().scope()), pytest.raises(Misuse, match="in use"), block:
        pass


def test_no_write_is_deferred_in_an_async_block_without_asyncio(cluster: LocalCluster) -> None:
    """Under trio, the block's end could not wait."""
    cache = cluster.sync_client(namespace="closed")

    async def request() -> None:
        async with AsyncBlock(partial(Scope, (cache._twin._operations.connection,), True)):
            with pytest.raises(PermissionDenied):
                cache.set("k", b"1")

    with pytest.raises(StopIteration):
        request().send(None)


# --- two clients ---


@pytest.mark.parametrize("has_own_scope", [False, True])
def test_two_clients_keep_the_order_of_a_key(has_own_scope: bool) -> None:
    async def program(cluster: Any) -> list[bytes | None]:
        one, other = await cluster.client(), await cluster.client()
        async with one.scope(defer_writes=True), other.scope(defer_writes=has_own_scope):
            for number in range(3):
                await one.set("k", b"%d" % number)
                await asyncio.sleep(0)
            await other.set("k", b"last")
        return [await one.get("k"), await other.get("k")]

    assert play(program) == [b"last", b"last"]


async def test_a_blocking_client_does_not_pass_a_deferred_write_of_the_loop_that_it_blocks(cluster: Any) -> None:
    blocking = cluster.sync_client()
    async with Client(cluster.signed, key=cluster.writers["default"]) as cache, cache.scope(defer_writes=True):
        await cache.set("mixed", b"first")
        blocking.set("unrelated", b"1")
        with pytest.raises(Misuse, match="barrier"):
            blocking.set("mixed", b"second")
        await cache.barrier()
        blocking.set("mixed", b"second")
        assert await cache.get("mixed") == b"second"


# --- locks ---


def test_a_lock_in_the_scope_does_not_hide_a_failed_write_behind_a_redirect(cluster: LocalCluster) -> None:
    cache = cluster.sync_client(namespace="closed")
    with pytest.raises(PermissionDenied), cache.scope(defer_writes=True), cache.lock("cart", "1m"):  # noqa: PT012
        cache.delete("session")
        raise LookupError


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_cancelled_release_does_not_pass_the_deferred_writes(has_begun: bool) -> None:
    async def program(cluster: Any) -> int:
        one, two = await cluster.client(serializer="json"), await cluster.client(serializer="json")

        async def next_holder() -> int:
            async with two.lock("stock", ttl="1m"):
                return await two.get("count")

        async with one.scope(defer_writes=True):
            await (lock := one.lock("stock", ttl="1m")).acquire()
            seen = elsewhere(next_holder())
            await asyncio.sleep(0.5)
            for number in range(1, 11):
                await one.set_many({f"item:{number}": "tea", "count": number})
            release = asyncio.create_task(lock.release())
            if has_begun:
                await asyncio.sleep(0)
            release.cancel()
            return await asyncio.wait_for(seen, 10)

    assert play(program) == 10
