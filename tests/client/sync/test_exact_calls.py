"""Locks, and the backends' changes in an exact namespace, run in the caller's thread with the same results."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from quorumcache import LockLost, Misuse, OutcomeUnknown, SyncClient, Unavailable
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.driver.blocking import driver
from quorumcache.frameworks import django, flask
from quorumcache.frameworks.clients import close_all
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from tests.support.changing_cluster import live
from tests.support.drivers import open_driver, open_eagerly


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(tls=False, op_time=30.0) as running:
        yield running


@pytest.fixture(autouse=True)
def _prefers_the_driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    open_eagerly(monkeypatch)
    monkeypatch.setattr(driver, "HAND_OVER_US", 60_000_000)
    yield
    close_all()


@pytest.fixture
def cache(cluster: LocalCluster) -> Iterator[SyncClient]:
    with SyncClient(cluster.signed, key=cluster.writers["default"]) as client:
        open_driver(client)
        yield client


def _options(cluster: LocalCluster) -> dict[str, Any]:
    return {"cluster": cluster.signed, "key": cluster.writers["default"], "namespace": "exact"}


@contextmanager
def _without_the_loop(client: SyncClient) -> Iterator[None]:
    """Stop the client's event loop during the block, and fail if the block has needed it."""
    open_driver(client)
    is_over, is_late = threading.Event(), threading.Event()
    client._twin._engine.loop.call_soon_threadsafe(lambda: is_over.wait(20) or is_late.set())
    try:
        yield
        assert not is_late.is_set()
    finally:
        is_over.set()


def test_djangos_changes_need_no_other_thread(cluster: LocalCluster) -> None:
    cache = django.QuorumCache("", {"OPTIONS": _options(cluster)})
    assert cache.lock("job", timeout=600).acquire()
    with _without_the_loop(cache._entries.client):
        assert (cache.add("n", 1, 60), cache.add("n", 2), cache.incr("n", 4), cache.decr("n")) == (True, False, 5, 4)
        assert (cache.touch("n", 600), cache.touch("none"), cache.ttl("n") > 60) == (True, False, True)
        assert (cache.delete("n"), cache.delete("n"), cache.get("n")) == (True, False, None)
        assert (cache.delete("job"), cache.lock("job").locked()) == (True, False)
        with pytest.raises(ValueError, match="not found"):
            cache.incr("n")


def test_flasks_changes_need_no_other_thread(cluster: LocalCluster) -> None:
    cache = flask.QuorumCache(**_options(cluster))
    with _without_the_loop(cache._entries.client):
        assert (cache.add("n", 1), cache.add("n", 2), cache.inc("n"), cache.dec("new")) == (True, False, 2, -1)
        assert (cache.delete("n"), cache.delete("n")) == (True, False)


def test_the_read_and_the_votes_of_an_add_share_a_frame(cache: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    frames, send = [], driver.BlockingDriver._send_frame

    def spy(self: Any, node: int, *encoded: bytes) -> None:
        frames.extend([{type(each) for each in codec.decode_requests(codec.join(encoded))}] * (node == 0))
        send(self, node, *encoded)

    cache.namespace("exact").delete("first")  # A client's first change of an exact key takes one more round trip.
    monkeypatch.setattr(driver.BlockingDriver, "_send_frame", spy)
    assert cache.namespace("exact").add("in one frame", b"1")
    assert (len(frames), frames[0]) == (3, {m.Read, m.VoteAll})


def test_a_free_lock_needs_no_other_thread(cache: SyncClient) -> None:
    with _without_the_loop(cache):
        with cache.lock("free", 600) as lock:
            assert (lock.token > 0, lock.left > 500, cache.namespace("exact").exists("free")) == (True, True, True)
            with pytest.raises(Misuse, match="is held"):
                lock.acquire()
        assert (lock.acquire() > 0, lock.release(), lock.release()) == (True, True, False)
        with pytest.raises(LockLost), lock:
            cache.namespace("exact").delete("free")


def test_a_taken_lock_gives_the_errors_of_the_event_loop(cache: SyncClient) -> None:
    with cache.lock("taken", 600, renew=True) as lock:
        assert lock._twin._hold.renewal is not None
        with pytest.raises(Unavailable, match="others held the lock"):
            cache.lock("taken", 600, wait=0).acquire()
        with pytest.raises(Misuse, match="would wait for itself"):
            cache.lock("taken", 600).acquire()
    assert not cache.namespace("exact").exists("taken")


def test_threads_that_begin_on_either_driver_exclude_each_other(cache: SyncClient) -> None:
    def work(_: int) -> None:
        for _ in range(4):
            with cache.lock("total", 600):
                cache.set("total", cache.get("total", b"") + b"+")

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(work, range(3)))
    assert cache.get("total") == b"+" * 12


@pytest.mark.parametrize("rounds_count", [1, 2, 3])
def test_an_acquisition_that_is_interrupted_in_any_round_leaves_the_lock_free(
    cache: SyncClient, monkeypatch: pytest.MonkeyPatch, rounds_count: int
) -> None:
    rounds, send = [], driver.BlockingDriver._send

    def interrupted(self: driver.BlockingDriver) -> None:
        if len(rounds) == rounds_count:
            self.engine._core.outbox.clear()
            raise KeyboardInterrupt
        rounds.append(send(self))

    lock = cache.lock(name := f"interrupted {rounds_count}", 600)
    with monkeypatch.context() as patch:
        patch.setattr(driver.BlockingDriver, "_send", interrupted)
        if rounds_count == 3:
            patch.setattr(type(lock._twin), "_accept", lambda *_: interrupted(cache._dispatcher.keeper.driver))
        with pytest.raises(KeyboardInterrupt):
            lock.acquire()
    with cache.lock(name, 600, wait=30):
        pass
    with lock:
        pass


def _calls(options: dict[str, Any], is_on_driver: bool) -> list[Callable[[], object]]:
    """Return calls that each meet an open driver of their own, or the event loop."""

    def backend(number: int) -> django.QuorumCache:
        cache = django.QuorumCache("", {"OPTIONS": options | {"timeout": 20 + number}})
        cache.set(f"old{number}", 1)
        open_driver(client := cache._entries.client)
        client._dispatcher.keeper.callers.extend([None] * (not is_on_driver))
        return cache

    (held := backend(0).lock("held", timeout=600)).acquire()
    return [
        partial(backend(1).add, "new", 1),
        partial(backend(2).incr, "old2"),
        partial(backend(3).delete, "old3"),
        backend(4).lock("free", timeout=600).acquire,
        held.release,
    ]


def _result_of(call: Callable[[], object]) -> object:
    try:
        return call()
    except Unavailable, OutcomeUnknown:
        return "outage"


@pytest.mark.thorough
@pytest.mark.parametrize("is_on_driver", [False, True])
def test_a_lost_quorum_gives_the_same_results_on_each_driver(is_on_driver: bool) -> None:
    with LocalCluster(tls=False) as cluster, ThreadPoolExecutor(1) as thread:
        calls = thread.submit(_calls, _options(cluster), is_on_driver).result()
        cluster.run(cluster.kill(0))
        cluster.run(cluster.kill(1))
        assert list(thread.map(_result_of, calls)) == ["outage"] * 4 + [None]
        close_all()


@pytest.mark.thorough
@pytest.mark.parametrize("is_on_driver", [False, True])
async def test_a_new_epoch_gives_the_same_results_on_each_driver(tmp_path: Path, is_on_driver: bool) -> None:
    async with live(tmp_path) as cluster:
        await cluster.change(amend.add_namespace(cluster.configuration, NamespaceInfo("exact", "exact")))
        options = {"cluster": cluster.signed, "key": cluster.founded.writers["alice"], "namespace": "exact"}
        with ThreadPoolExecutor(1) as thread:
            calls = await asyncio.wrap_future(thread.submit(_calls, options, is_on_driver))
            await cluster.change(amend.revoke_writer(cluster.configuration, "bob"))
            assert [await asyncio.wrap_future(thread.submit(call)) for call in calls] == [True, 2, True, True, None]
        await asyncio.to_thread(close_all)
