"""The blocking driver runs lone calls in the caller's thread. If anything goes wrong, the event loop takes over.

Many tests of `Client` and the attacks run on this driver too (tests/support/drivers.py).
"""

import asyncio
import gc
import random
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from quorumcache.client import SyncClient
from quorumcache.client.sync import dispatcher
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.driver.blocking import driver
from quorumcache.driver.blocking import keeper as keepers
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.scopes import scope_memory
from quorumcache.errors import DeadlineExceeded, InvalidKey, Misuse, OutcomeUnknown, Unavailable
from quorumcache.testing import LocalCluster
from tests.support import virtual_time
from tests.support.changing_cluster import live
from tests.support.cut_network import cut_cluster
from tests.support.drivers import open_driver, open_eagerly
from tests.support.monitoring import until


@pytest.fixture(autouse=True)
def _eager(monkeypatch: pytest.MonkeyPatch) -> None:
    open_eagerly(monkeypatch)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine must not cause a handover."""
    monkeypatch.setattr(driver, "HAND_OVER_US", 60_000_000)


@pytest.fixture
def cache(distant_cluster: LocalCluster, patient: None) -> Iterator[SyncClient]:
    with SyncClient(distant_cluster.signed, key=distant_cluster.writers["default"]) as client:
        open_driver(client)
        yield client


@asynccontextmanager
async def _opened(*arguments: Any, **options: Any) -> AsyncIterator[SyncClient]:
    """A blocking client with an open driver, for a cluster in the test's own loop."""
    client = SyncClient(*arguments, **options)
    try:
        await asyncio.to_thread(lambda: open_driver(client.__enter__()))
        yield client
    finally:
        await asyncio.to_thread(client.close)


def _until(is_so: Callable[[], object]) -> None:
    end_s = time.monotonic() + 30
    while not is_so():
        assert time.monotonic() < end_s
        time.sleep(0.005)


def test_lone_calls_need_no_other_thread_and_count_as_the_clients(cache: SyncClient) -> None:
    loop, release = cache._twin._engine.loop, threading.Event()
    before, large = cache.counts["reads_fast"], random.Random(1).randbytes(1_000_000)
    loop.call_soon_threadsafe(release.wait, 60)
    try:
        for client in (cache, cache.namespace(timeout=60, attempts=2)):
            client.set("lone", large, ttl=60)
            assert client.get("lone") == large
            assert client.get_many(["lone", "none"]) == {"lone": large}
            assert 0 < (client.ttl("lone") or 0) <= 60
            assert client.get_or_set("lone", bytes) == large
            client.delete("lone")
            assert "lone" not in client
            with pytest.raises(InvalidKey):
                client.get("")
    finally:
        release.set()
    assert cache.counts["reads_fast"] + cache.counts["reads_settled"] >= before + 10
    assert cache._twin._engine.statistics.outcomes["written"] == 4


@pytest.mark.parametrize(("pause_s", "opens"), [(0.5, True), (1.0, False)])
def test_a_driver_opens_after_16_calls_in_ten_seconds(
    monkeypatch: pytest.MonkeyPatch, pause_s: float, opens: bool
) -> None:
    times_s = (100 + number * pause_s for number in range(40))
    monkeypatch.setattr(keepers, "LONE_CALLS_MIN", 16)
    monkeypatch.setattr(keepers, "time", SimpleNamespace(monotonic=lambda: next(times_s)))
    keeper, main = keepers.NodeKeeper(), Mock(is_open=True, is_copied=False)
    for _ in range(40):
        keeper.note_lone_call(main)
    assert main.loop.call_soon_threadsafe.called == opens


def test_an_unused_driver_closes_its_sessions(cache: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = list(open_driver(cache)._sessions.values())
    monkeypatch.setattr(keepers, "DRIVER_IDLE_S", 0.01)
    _until(lambda: all(session.socket.fileno() < 0 for session in sessions))
    assert cache.get("unused") is None


def test_threads_share_a_client_and_each_reads_its_last_write(cache: SyncClient) -> None:
    def work(number: int) -> None:
        pauses = random.Random(number)
        for turn in range(15):
            cache.set(f"thread {number}", b"%d" % turn)
            assert cache.get(f"thread {number}") == b"%d" % turn
            time.sleep(pauses.random() / 50)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))


def test_a_write_overtakes_a_running_loader(cache: SyncClient) -> None:
    def load() -> bytes:
        cache.set("loaded", b"new")
        return b"old"

    assert cache.get_or_set("loaded", load, 60) == b"old"
    assert cache.get("loaded") == b"new"


@contextmanager
def _at_line(count: int, strike: Callable[[], object]) -> Iterator[None]:
    """Call `strike` before the `count`-th line that this thread runs in the driver or below, as a signal could."""

    def trace(frame: Any, event: str, _: object) -> Any:
        nonlocal count
        # An exception at the end of a `with` block would leave the tests' clock locked.
        if event == "line" and frame.f_code.co_filename not in (
            dispatcher.__file__,
            keepers.__file__,
            virtual_time.__file__,
        ):
            count -= 1
            if not count:
                strike()
        return trace

    previous = sys.gettrace()
    gc.disable()  # Python ignores an exception in a finalizer.
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)
        gc.enable()


def _interrupt_writes(cache: SyncClient, seeds: range) -> None:
    """Interrupt writes at random lines. Check that the next calls work, and that no interrupted write undoes them."""

    def interrupt() -> None:
        raise KeyboardInterrupt

    for seed in seeds:
        used = open_driver(cache)
        cache.set("struck", b"before")
        with pytest.raises(KeyboardInterrupt), _at_line(random.Random(seed).randrange(150, 1500), interrupt):  # noqa: PT012
            for _ in range(10):
                cache.set("struck", b"interrupted")
        assert not used.is_current or used.engine._core.is_idle, "a driver goes on with the rest of an interrupted call"
        cache.set("struck", b"%d" % seed)
        assert cache.get("struck", strict=True) == b"%d" % seed


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 80), marks=pytest.mark.thorough)], ids=str)
def test_an_interrupt_at_any_line_harms_no_later_call(
    cache: SyncClient, seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keepers, "REOPEN_S_MAX", 0.02)
    _interrupt_writes(cache, seeds)


def test_the_check_catches_a_driver_that_goes_on_after_an_interrupt(
    cache: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver.BlockingDriver, "is_orderly", property(lambda _: True, lambda *_: None), raising=False)
    with pytest.raises(AssertionError, match="rest of an interrupted call"):
        _interrupt_writes(cache, range(20))


@pytest.mark.parametrize("kind", [RuntimeError, TimeoutError])
@pytest.mark.parametrize("place", ["parse", "_feed", "_write", "_drive"])
def test_an_ordinary_exception_of_a_signals_handler_is_not_taken_for_a_fault_of_a_node(
    cache: SyncClient, place: str, kind: type[Exception]
) -> None:
    """Celery's soft time limit raises an Exception, and many handlers of SIGALRM raise TimeoutError."""
    fault, previous = kind(), sys.getprofile()

    def strike(frame: Any, event: str, _: object) -> None:
        if (
            event == "call"
            and frame.f_code.co_name == place
            and not frame.f_code.co_filename.endswith(("client.py", "protocol.py"))
        ):
            raise fault

    cache.set("soft", b"v")
    open_driver(cache)
    sys.setprofile(strike)
    try:
        with pytest.raises(kind) as raised:
            cache.namespace(timeout=60).get_or_set("soft", bytes)
    finally:
        sys.setprofile(previous)
    assert raised.value is fault
    assert cache.get("soft") == b"v"


def test_a_signals_handler_may_call_the_client_in_the_middle_of_a_call(cache: SyncClient) -> None:
    cache.set("outer", b"1")
    with _at_line(200, lambda: cache.set("inner", b"2")):
        assert [cache.get("outer") for _ in range(3)] == [b"1"] * 3
    assert cache.get("inner") == b"2"


@pytest.mark.parametrize("tls", [False, pytest.param(True, marks=pytest.mark.thorough)])
async def test_a_write_outlives_a_cut_of_its_sessions(tls: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    # The TLS handshakes among four nodes in one process would take all the time of a busy machine.
    async with cut_cluster(0 if tls else 1, tls=tls) as cluster:
        founded = cluster.founded
        async with _opened(founded.signed, key=next(iter(founded.writers.values()))) as cache:
            used = await asyncio.to_thread(open_driver, cache)
            monkeypatch.setattr(driver, "HAND_OVER_US", 50_000)
            cluster.cut(True)
            writing = asyncio.create_task(asyncio.to_thread(cache.set, "cut", b"v"))
            await asyncio.to_thread(_until, lambda: used.engine.has_begun)
            cluster.cut(False)
            await writing
            assert await asyncio.to_thread(cache.get, "cut") == b"v"


@pytest.mark.parametrize("hand_over_us", [60_000_000, 1000], ids=["in the caller's thread", "after a handover"])
@pytest.mark.parametrize(("call", "error"), [("get", DeadlineExceeded), ("delete", OutcomeUnknown)])
async def test_a_deadline_says_whether_anything_may_have_happened(
    call: str, error: type[Exception], hand_over_us: int, patient: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cut_cluster(0) as cluster:
        founded = cluster.founded
        async with _opened(founded.signed, key=next(iter(founded.writers.values()))) as cache:
            monkeypatch.setattr(driver, "HAND_OVER_US", hand_over_us)
            before = cache._dispatcher.keeper.calls_count
            cluster.cut(True)
            with pytest.raises(error, match=r"within 0\.1 s"):
                await asyncio.to_thread(getattr(cache.namespace(timeout=0.1), call), "k")
            cluster.cut(False)
            assert cache._dispatcher.keeper.calls_count == before + 1


async def test_the_limit_of_a_loaders_read_passes_through_repeated_attempts(patient: None) -> None:
    async with cut_cluster(0) as cluster:
        founded = cluster.founded
        async with _opened(founded.signed, key=next(iter(founded.writers.values()))) as cache:
            cluster.cut(True)
            call = cache.namespace(attempts=3).get_or_set
            assert await asyncio.to_thread(call, "k", lambda: b"v", cache_timeout=0.1) == b"v"
            cluster.cut(False)


async def test_closing_ends_a_call_that_waits_on_the_driver() -> None:
    async with cut_cluster(0) as cluster, _opened(cluster.founded.signed, key=cluster.founded.reader) as cache:
        used = await asyncio.to_thread(open_driver, cache)
        cluster.cut(True)
        reading = asyncio.create_task(asyncio.to_thread(cache.get, "k"))
        await asyncio.to_thread(_until, lambda: used.is_in_use or used.is_retired)
        await asyncio.to_thread(cache.close)
        with pytest.raises((Misuse, Unavailable)):
            await reading
        assert not used._sessions


def test_closing_leaks_no_session_while_a_driver_stops_after_a_handover(
    cache: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, stopping = open_driver(cache).engine, threading.Event()

    async def slowly() -> None:
        stopping.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(engine, "_finish_work", slowly)
    monkeypatch.setattr(driver, "HAND_OVER_US", 0)
    cache.get("k")
    assert stopping.wait(60)
    http = engine._http
    cache.close()
    assert http.closed


async def test_the_driver_opens_again_when_a_node_leaves_or_returns() -> None:
    spaces = [NamespaceInfo("exact", type="exact")]
    async with (
        LocalCluster(tls=False, max_skew=0.02, namespaces=spaces, storage="sqlite") as cluster,
        _opened(cluster.signed, key=cluster.writers["default"], namespace="exact") as cache,
    ):

        def count_with(nodes_count: int) -> int:
            _until(lambda: len(open_driver(cache)._sessions) == nodes_count)
            return cache.incr("count")

        assert await asyncio.to_thread(count_with, 4) == 1
        await cluster.kill(3)
        assert await asyncio.to_thread(count_with, 3) == 2
        await cluster.restart(3)
        assert await asyncio.to_thread(count_with, 4) == 3
        await cluster.kill(2)
        await cluster.kill(3)
        with pytest.raises(Unavailable):
            await asyncio.to_thread(cache.get, "count")


async def test_a_call_follows_the_next_epoch_and_the_client_with_it(tmp_path: Path) -> None:
    async with live(tmp_path) as cluster, _opened(cluster.signed, key=cluster.founded.writers["alice"]) as cache:
        await asyncio.to_thread(cache.set, "old", b"1")
        await cluster.change(amend.revoke_writer(cluster.configuration, "bob"))
        await asyncio.to_thread(cache.set, "new", b"2")
        await asyncio.to_thread(_until, lambda: cache.configuration.epoch == 2)
        assert (await asyncio.to_thread(open_driver, cache)).engine.configuration.epoch == 2
        value, _ = await asyncio.to_thread(lambda: cache.get("old", with_proof=True))
        assert value == b"1"


async def test_a_scope_keeps_its_reads_after_a_driver_has_found_an_epoch_later_than_its_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scope_memory, "AGE_US_MAX", 60_000_000)

    def reads_of_page() -> int:
        open_driver(cache)
        before = cache.counts["reads_fast"]
        with cache.scope():
            assert [cache.get("k") for _ in range(3)] == [b"1"] * 3
        return cache.counts["reads_fast"] - before

    async with live(tmp_path) as cluster, _opened(cluster.signed, key=cluster.founded.writers["alice"]) as cache:
        late = cache._twin._engine.beside()
        await cluster.change(amend.revoke_writer(cluster.configuration, "bob"))
        await asyncio.to_thread(cache._run, cache._twin.set("k", b"1"))
        assert cache.configuration.epoch == 2
        await asyncio.to_thread(cache._run, _follow(late))
        assert await asyncio.to_thread(reads_of_page) == 1


async def _follow(engine: Engine) -> None:
    """Let the engine of a driver find the next epoch, as it does if its call meets one."""
    engine.begin()
    engine.ask_for_next_epoch()
    await until(lambda: engine.configuration.epoch == 2)
    await engine.stop()


async def test_the_lies_that_the_driver_catches_reach_the_clients_testimony(patient: None) -> None:
    async with (
        LocalCluster(tls=False, byzantine={1: "honest"}) as cluster,
        _opened(cluster.signed, key=cluster.writers["default"]) as cache,
    ):
        await cluster.make_byzantine(1, "withholds-values")
        engine = cache._twin._engine

        def is_accused() -> bool:
            cache.set("k", b"v")
            assert cache.get("k") == b"v"
            assert engine._reporter is not None
            return bool(engine._core.lies or engine._reporter._has_unreported)

        await asyncio.to_thread(_until, is_accused)
        assert cache.counts["lies_rejected"]


async def test_a_client_goes_on_when_a_full_node_ends_its_extra_session() -> None:
    async with LocalCluster(f=0, tls=False) as cluster:
        cluster.node(0).server._admission._sessions_max = 4  # Two places for clients without a key.
        async with _opened(cluster.signed) as cache:
            used = await asyncio.to_thread(open_driver, cache)
            await (await cluster.client(None)).get("k")
            await asyncio.sleep(2 * driver.PAUSE_US_MIN / 1e6)
            assert await asyncio.to_thread(cache.get, "k") is None
            assert used.is_retired
            assert not used.engine.has_begun


def test_a_dropped_client_closes_its_drivers_sessions(distant_cluster: LocalCluster) -> None:
    clients = [SyncClient(distant_cluster.signed)]
    sessions = list(open_driver(clients[0])._sessions.values())
    clients[0].get("k")
    # Hold the thread. If it ends before the finalizer runs, it closes the sessions in order, and without a warning.
    pause = threading.Barrier(2, timeout=60)
    clients[0]._twin._engine.loop.call_soon_threadsafe(lambda: (pause.wait(), pause.wait()))
    pause.wait()
    with pytest.warns(ResourceWarning, match="dropped while it was connected"):  # noqa: PT031
        clients.clear()
        gc.collect()
    pause.wait()
    _until(lambda: all(session.socket.fileno() < 0 for session in sessions))
