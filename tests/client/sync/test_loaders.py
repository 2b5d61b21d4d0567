"""`get_or_set`, `cached` and `namespace` of blocking clients: loaders run in the threads of their callers."""

import inspect
import pickle
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.client.loaders import get_or_set
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.core.client.outcome import Found, Written
from quorumcache.errors import DeadlineExceeded, Misuse, Unavailable

#: Names that only code in the client's own event loop can use.
IN_THE_LOOP = {"connect", "check", "check_key", "check_ttl", "data_of", "time_us"}


def test_the_blocking_client_has_the_methods_of_the_async_one() -> None:
    own, others = ({name for name in dir(kind) if not name.startswith("_")} for kind in (SyncClient, Client))
    assert own == others - IN_THE_LOOP
    for name in own:
        blocking, other = getattr(SyncClient, name), getattr(Client, name)
        if callable(blocking):
            assert list(inspect.signature(blocking).parameters) == list(inspect.signature(other).parameters), name


def test_a_blocking_client_exposes_its_properties_and_outcomes(sync_client: SyncClient) -> None:
    assert sync_client.unreachable == {}
    assert sync_client.configuration.cluster_id.startswith("local-")
    assert len(sync_client.writer or b"") == 32
    assert sync_client.within("default").namespace_name == "default"
    assert isinstance(sync_client.write("told", b"v", ttl=60), Written)
    outcome = sync_client.read("told")
    assert isinstance(outcome, Found)
    assert sync_client.serializer.loads(outcome.salted[16:]) == b"v"


def test_one_loader_runs_for_all_threads_in_one_of_them(sync_client: SyncClient) -> None:
    ran: list[threading.Thread] = []
    go = threading.Event()

    def load() -> bytes:
        ran.append(threading.current_thread())
        go.wait(60)
        return b"v"

    with ThreadPoolExecutor(20) as pool:
        asked = [pool.submit(sync_client.get_or_set, "stampede", load, 60) for _ in range(20)]
        # A thread whose miss arrives after the load has ended would load again.
        while sum(call.waiting for call in list(sync_client._twin._engine.loads._calls.values())) < 20:
            assert len(ran) <= 1
            time.sleep(0.002)
        go.set()
        assert {one.result(60) for one in asked} == {b"v"}
    assert len(ran) == 1
    assert ran[0] is not sync_client._thread


def test_each_thread_gets_a_value_of_its_own(sync_client: SyncClient) -> None:
    as_json, begun = sync_client.namespace(serializer="json"), threading.Barrier(3)

    @as_json.cached(ttl=60)
    def basket(user: int) -> Any:
        time.sleep(0.05)
        return {"items": [], "size": (1, 2)}

    def ask() -> Any:
        begun.wait(60)
        return basket(1)

    for _ in range(2):
        with ThreadPoolExecutor(3) as pool:
            baskets = [one.result(60) for one in [pool.submit(ask) for _ in range(3)]]
        baskets[0]["items"].append("tea")
        assert baskets[1:] == [{"items": [], "size": [1, 2]}] * 2


def test_a_loader_may_use_thread_local_data_and_the_client(sync_client: SyncClient) -> None:
    mine = threading.local()
    mine.value = b"of this thread"

    def inner() -> bytes:
        return bytes(mine.value)

    def outer() -> bytes:
        inside: bytes = sync_client.get_or_set("inner", inner, 60)
        return b"outer " + inside

    assert sync_client.get_or_set("outer", outer, 60) == b"outer of this thread"


def test_errors_of_a_loader_reach_the_caller_and_async_loaders_are_refused(sync_client: SyncClient) -> None:
    def fail() -> bytes:
        raise ZeroDivisionError

    def stop() -> bytes:
        raise StopIteration

    def interrupt() -> bytes:
        raise KeyboardInterrupt

    for loader, error in ((fail, ZeroDivisionError), (stop, RuntimeError), (interrupt, KeyboardInterrupt)):
        with pytest.raises(error):
            sync_client.get_or_set("fails", loader, 60)
    assert sync_client.get_or_set("fails", lambda: b"v", 60) == b"v"

    async def load() -> bytes:
        return b"v"

    with pytest.raises(Misuse, match="async loader"):
        sync_client.get_or_set("fails too", load)
    with pytest.raises(Misuse, match="returned an awaitable"):
        sync_client.get_or_set("fails too", lambda: load())
    with pytest.raises(Misuse, match="generator"):
        sync_client.get_or_set("fails too", lambda: (x for x in b"v"))


def test_a_thread_that_is_interrupted_before_its_loader_runs_holds_up_nobody(
    sync_client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = LoopThread.submit

    def submit_and_interrupt(self: LoopThread, coroutine: Any) -> None:
        submit(self, coroutine)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(LoopThread, "submit", submit_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            sync_client.get_or_set("interrupted", lambda: b"v")
    found = None
    for _ in range(5):
        with suppress(Unavailable):  # A caller that waits for this loader is told to try again.
            found = sync_client.get_or_set("interrupted", lambda: b"v", 60, timeout=1)
    assert found == b"v"


def test_a_loader_that_asks_for_its_own_value_is_refused(sync_client: SyncClient) -> None:
    def load() -> bytes:
        return bytes(sync_client.get_or_set("itself", load, 60))

    with pytest.raises(Misuse, match="asks for that value itself"):
        sync_client.get_or_set("itself", load, 60)


def test_callers_that_wait_for_anothers_loader_keep_their_deadline(sync_client: SyncClient) -> None:
    begun, go = threading.Event(), threading.Event()

    def load() -> bytes:
        begun.set()
        go.wait(60)
        return b"v"

    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(sync_client.get_or_set, "slow", load, 60)
        begun.wait(60)
        with pytest.raises(DeadlineExceeded):
            sync_client.get_or_set("slow", load, 60, timeout=0.02)
        go.set()
        assert slow.result(60) == b"v"


def test_the_caller_chosen_for_an_early_refresh_runs_the_loader(
    sync_client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync_client.set("lot", b"old", ttl=60)
    # A value from `set` is not refreshed early, because its time to compute is unknown.
    assert sync_client.get_or_set("lot", lambda: b"new", 60) == b"old"
    sync_client.delete("lot")
    assert sync_client.get_or_set("lot", lambda: b"1", 60) == b"1"
    while sync_client.get("lot") is None:
        time.sleep(0.002)
    monkeypatch.setattr(get_or_set.random, "random", lambda: 0.999)
    ran: list[threading.Thread] = []

    def load() -> bytes:
        ran.append(threading.current_thread())
        return b"2"

    assert sync_client.get_or_set("lot", load, 60, eagerness=1e9) == b"2"
    assert ran == [threading.current_thread()]


def test_functions_and_methods(sync_client: SyncClient) -> None:
    calls: list[Any] = []

    @sync_client.cached(ttl=60)
    def square(number: int) -> bytes:
        calls.append(number)
        return b"%d" % (number * number)

    class Shop:
        name = "shop"

        @sync_client.cached(ttl=60, key="{self.name}:{item}")
        def price(self, item: str) -> bytes:
            return item.encode()

    assert square(4) == b"16"
    while not sync_client.scan(square.key_of(4)).keys:
        time.sleep(0.002)
    assert square(number=4) == b"16"
    assert calls == [4]
    square.invalidate(4)
    assert square(4) == b"16"
    assert calls == [4, 4]
    assert Shop().price("tea") == b"tea"
    assert Shop().price.key_of("tea") == "shop:tea"

    @sync_client.cached
    def half(number: int) -> bytes:
        return b"%d" % (number // 2)

    assert not inspect.iscoroutinefunction(half)
    assert [half(4), half(6)] == [b"2", b"3"]
    while not {half.key_of(4), half.key_of(6)} <= set(sync_client.keys("")):
        time.sleep(0.002)  # A slow store ends after its call.
    assert half.clear() == 2
    assert list(inspect.signature(Shop().price).parameters) == ["item"]
    with pytest.raises((pickle.PicklingError, Misuse), match=r"half|key itself"):
        pickle.dumps(half)

    async def load() -> bytes:
        return b""

    with pytest.raises(Misuse, match="is async, and this client blocks"):
        sync_client.cached()(load)
    with pytest.raises(Misuse, match="generator"):
        sync_client.cached()(lambda: (yield))


def test_a_namespace_is_a_client_over_the_same_sessions(sync_client: SyncClient) -> None:
    other = sync_client.namespace("default", serializer="json", ttl=60, timeout=5, attempts=2)
    other.set("json", {"a": 1})
    assert other.get("json") == {"a": 1}
    assert sync_client.get("json") == b'{"a":1}'
    assert (sync_client.ttl("json") or 0) <= 60
    with pytest.raises(Misuse, match="no namespace 'none'"):
        sync_client.namespace("none")
