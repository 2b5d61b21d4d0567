"""The promises of a scope (docs/reference/guarantees.md). The async tests also run through an agent."""

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quorumcache import Client, DataKeys, InvalidValue, PermissionDenied, ReadThrough, SyncClient, Unavailable
from quorumcache.client.collections.counter import CounterHandle
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.sets import SetHandle
from quorumcache.client.collections.siblings import SiblingsHandle
from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Missed
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.config.amend import revoke_writer
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.runners import DirectRunner
from quorumcache.driver.runtime.recent import UNUSED_ROUNDS_MAX
from quorumcache.driver.runtime.requests import ConfirmCopies
from quorumcache.driver.scopes import scope_memory
from quorumcache.driver.scopes.scope import context_without_scope
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent
from tests.support.changing_cluster import live
from tests.support.drivers import open_driver

PAGE = {f"part{number}": b"%d" % number for number in range(8)}


@pytest.fixture(autouse=True)
def _reads_never_age(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no result depend on the machine's speed. test_scope_timing.py tests the age of reads on virtual time."""
    monkeypatch.setattr(scope_memory, "AGE_US_MAX", 600_000_000)


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[list[Any]]:
    """The optional requests of each read that a scope has sent."""
    sent, read = [], Operations.read_many_beside

    def spy(operations: Operations, slots: Any, optional: Any) -> Any:
        sent.append(optional)
        return read(operations, slots, optional)

    monkeypatch.setattr(Operations, "read_many_beside", spy)
    return sent


def elsewhere(call: Any) -> Awaitable[Any]:
    """Run a call as another request would."""
    return asyncio.create_task(call, context=context_without_scope())


async def show_page(client: Client) -> dict[str, Any]:
    async with client.scope():
        await client.get("session")
        return {key: await client.get(key) for key in PAGE}


@pytest.mark.parametrize("namespace", ["default", "exact"])
async def test_a_page_takes_one_round_trip_and_two_after_changes(
    client: Client, asked: list[Any], namespace: str
) -> None:
    cache = client.namespace(namespace)
    await cache.set_many(PAGE)
    await show_page(cache)
    asked.clear()
    assert (await show_page(cache), len(asked)) == (PAGE, 1)
    await cache.set("part2", b"new")
    await cache.delete("part5")
    assert (await show_page(cache), len(asked)) == (PAGE | {"part2": b"new", "part5": None}, 3)


async def test_each_team_gets_its_own_confirmation(tmp_path: Path, asked: list[Any]) -> None:
    async with live(tmp_path, nodes=8) as cluster:
        key = cluster.founded.writers["alice"]
        for client in (Client(cluster.signed, key=key), await _worker_of(cluster)):
            async with client:
                await client.set_many(PAGE)
                await show_page(client)
                asked.clear()
                assert await show_page(client) == PAGE
                groups = {client.configuration.group_of(client._operations.slot(key)).id for key in PAGE}
                assert [type(each) for sent in asked for each in sent] == [ConfirmCopies] * len(groups)
                assert (len(asked), len(groups) > 1) == (1, True)
        await cluster._clients._own[0].close()


@pytest.mark.parametrize("call_timeout", [None, 0.1])
async def test_a_team_that_hangs_neither_fails_nor_stalls_the_reads_of_another(
    tmp_path: Path, asked: list[Any], monkeypatch: pytest.MonkeyPatch, call_timeout: float | None
) -> None:
    async with (
        live(tmp_path, nodes=8) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"]) as client,
    ):
        await client.set_many(PAGE)
        await show_page(client)
        core, group_of = client._engine._core, lambda key: cluster.configuration.group_of(client._operations.slot(key))
        healthy, receive = group_of("session").members, core.receive
        monkeypatch.setattr(core, "receive", lambda node, *rest: receive(node, *rest) if node in healthy else None)
        cache, keys = client.namespace(call_timeout=call_timeout), [x for x in PAGE if group_of(x).members == healthy]
        monkeypatch.setattr("quorumcache.driver.scopes.scoped.RESEND_US_MIN", 50_000)
        for _ in range(2):
            asked.clear()
            async with cache.scope():
                await cache.get("session")
                assert await cache.get_many(keys) == {key: PAGE[key] for key in keys}
        assert [[type(each) for each in sent] for sent in asked] == [[ConfirmCopies]]


async def _worker_of(cluster: Any) -> Client:
    cluster._clients = SimpleNamespace(_own=[])
    return await (await LocalAgent(cluster, None, key=cluster.founded.writers["alice"]).start()).worker()


async def test_requests_with_one_read_stop_confirming(client: Client, asked: list[Any]) -> None:
    await show_page(client)
    for _ in range(6):
        async with client.scope():
            await client.get("session")
    assert asked[-3:] == [[], [], []]
    asked.clear()
    await show_page(client)
    await show_page(client)
    assert len(asked) == 3


async def test_an_unused_copy_is_not_confirmed_for_ever(client: Client) -> None:
    await show_page(client)
    rounds = [client._engine.recent.to_confirm(number * 10**15) for number in range(1, UNUSED_ROUNDS_MAX + 2)]
    assert (len(rounds[0]), rounds[-1]) == (len(PAGE), [])


@pytest.mark.parametrize("defers", [False, True])
async def test_a_scope_reads_its_own_writes_and_each_read_gets_its_own_object(client: Client, defers: bool) -> None:
    cache, value = client.namespace(serializer="json"), [1]
    async with cache.scope(defer_writes=defers):
        assert await cache.get("k") is None
        await cache.set("k", value, ttl=600)
        value.append(2)
        (await cache.get("k")).append(3)
        assert (await cache.get_many(["k", "j"]), await cache.exists("k")) == ({"k": [1]}, True)
        assert 500 < await cache.ttl("k") <= 600
        assert await cache.near().get("k") == await cache.near(staleness=1).get("k") == [1]
        await cache.set_many({"k": 2, "j": 3})
        await cache.delete("j")
        assert (await cache.get("k"), await cache.get("j"), await cache.ttl("k")) == (2, None, math.inf)
        with pytest.raises(InvalidValue):
            await cache.set("k", b"no JSON")
    assert await cache.get_many(["k", "j"]) == {"k": 2}


async def test_a_read_ahead_does_not_hide_a_deferred_write(client: Client) -> None:
    await show_page(client)
    async with client.scope(defer_writes=True):
        await client.set("part1", b"own")
        assert await client.get_many(["session", "part1"]) == {"part1": b"own"}
        assert await client.get("part1") == b"own"


async def test_a_loop_that_polls_ends_and_lets_other_tasks_run(client: Client) -> None:
    async with client.scope():
        assert await client.get("flag") is None
        setting = elsewhere(client.set("flag", b"1"))
        while not await client.get("flag"):
            pass
    await setting


async def _lock(client: Client) -> None:
    await client.lock("job", 30).acquire()


async def _transact(client: Client) -> None:
    await client.namespace("exact").transact(lambda transaction: None)


async def _row(key: str) -> bytes:
    return b"1"


async def _list(client: Client) -> None:
    assert "own" in [key async for key in client.keys("")]


BARRIERS: dict[str, Callable[[Client], Awaitable[object]]] = {
    "barrier": lambda client: client.barrier(),
    "add": lambda client: client.namespace("exact").add("a", b"1"),
    "cas": lambda client: client.namespace("exact").cas("a", b"1", b"2"),
    "incr": lambda client: client.namespace("exact").incr("n"),
    "append": lambda client: client.namespace("exact").append("a", b"1"),
    "update": lambda client: client.namespace("exact").update("a", lambda old: b"3"),
    "touch": lambda client: client.touch("a", 5),
    "proof": lambda client: client.get("a", with_proof=True),
    "counter": lambda client: client.counter("c").add(),
    "counter_values": lambda client: client.counter_values(["c"]),
    "scan": lambda client: client.scan(),
    "delete_prefix": lambda client: client.delete_prefix("none"),
    "loader": lambda client: client.get_or_set("loaded", lambda: b"1"),
    "database": lambda client: ReadThrough(client, _row).get("row"),
    "lock": _lock,
    "transact": _transact,
    "keys": _list,
}


async def test_a_barrier_waits_for_the_writes_and_forgets_the_reads(client: Client) -> None:
    for name, barrier in BARRIERS.items():
        value = name.encode()
        async with client.scope(defer_writes=True):
            await client.get("theirs")
            await elsewhere(client.set("theirs", value))
            await client.set("own", value)
            await barrier(client)
            assert (await elsewhere(client.get("own")), await client.get("theirs")) == (value, value)


@pytest.mark.parametrize("kind", [CounterHandle, SetHandle, MapHandle, SiblingsHandle])
def test_each_call_of_a_merging_type_is_a_barrier(kind: type) -> None:
    calls = dict(inspect.getmembers(kind, inspect.iscoroutinefunction))
    public = [call for name, call in calls.items() if not name.startswith("_")]
    assert public
    for call in public:
        assert inspect.unwrap(call, stop=lambda each: each.__code__.co_name == "barrier").__code__.co_name == "barrier"


async def test_a_lock_is_released_after_the_deferred_writes(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    write_values = Operations.write_values

    async def slowly(*given: Any) -> Any:
        await asyncio.sleep(0.2)
        return await write_values(*given)

    monkeypatch.setattr(Operations, "write_values", slowly)
    async with client.scope(defer_writes=True):
        async with client.lock("job", 30):
            await client.set("k", b"1")
        assert await elsewhere(client.get("k")) == b"1"


async def test_the_error_of_a_deferred_write_is_raised_once_and_frees_the_lock(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_operations: Operations, writes: list[Any], *_: Any) -> Any:
        return [Failed(UNAVAILABLE, "no room")] * len(writes)

    monkeypatch.setattr(Operations, "write_values", refuse)
    exact = client.namespace("exact")
    async with client.scope(defer_writes=True):
        await client.set("k", b"1")
        with pytest.raises(Unavailable, match=r"1 deferred writes failed.*no room") as caught:
            await exact.incr("n")
        assert (list(caught.value.failed), await client.get("k"), await exact.incr("n")) == (["k"], None, 1)
        with pytest.raises(Unavailable, match="no room"):
            async with client.lock("job", 30):
                await client.set("k", b"1")
        assert not await exact.exists("job")

    async def request(error: Exception | None) -> None:
        async with client.scope(defer_writes=True):
            await client.delete("k")
            if error is not None:
                raise error

    with pytest.raises(Unavailable, match="no room"):
        await request(None)
    with pytest.raises(Unavailable, match="no room") as caught:
        await request(KeyError())
    assert type(caught.value.__context__) is KeyError
    with pytest.raises(InvalidValue, match="scope around it ended with Unavailable"):
        await request(InvalidValue())


async def test_deferred_writes_of_a_key_keep_their_order_if_one_is_retried(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    some, refused = DirectRunner.some, asyncio.Event()

    async def refuse_once(runner: DirectRunner, requests: Any, indexes: Any, outcomes: list[Any]) -> Any:
        if refused.is_set():
            return await some(runner, requests, indexes, outcomes)
        refused.set()
        outcomes[0] = Failed(UNAVAILABLE, "busy")
        return outcomes

    monkeypatch.setattr(DirectRunner, "some", refuse_once)
    cache = client.namespace(attempts=2)
    async with cache.scope(defer_writes=True):
        await cache.set("k", b"first")
        await refused.wait()
        await cache.set("k", b"second")
    assert await cache.get("k") == b"second"


async def test_a_long_job_has_bounded_memory(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scope_memory, "DEFERRED_KEYS_MAX", 4)
    monkeypatch.setattr(scope_memory, "SLOTS_MAX", 6)
    async with client.scope(defer_writes=True):
        for number in range(20):
            await client.set(f"k{number}", b"1")
            assert await client.get(f"k{number}") == b"1"
        assert await elsewhere(client.get("k15")) == b"1"


async def test_an_uncertain_miss_is_not_kept(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await client.set("k", b"1")
    async with client.scope():
        with monkeypatch.context() as patch:
            patch.setattr(Operations, "read_many_beside", lambda *_: asyncio.sleep(0, [Missed(1)]))
            assert await client.get("k") is None
        assert await client.get("k") == b"1"


async def test_a_value_in_memory_expires_with_its_key(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await client.set("k", b"1", ttl=600)
    async with client.scope():
        assert await client.get("k") == b"1"
        await elsewhere(client.set("k", b"2"))
        later_us = client._operations.cluster_us() + 601_000_000
        monkeypatch.setattr(Operations, "cluster_us", lambda self: later_us)
        assert await client.get("k") == b"2"


async def test_a_loader_does_not_store_a_result_of_older_reads(client: Client, asked: list[Any]) -> None:
    @client.cached(key="double")
    async def double() -> bytes:
        return 2 * await client.get("input")

    await client.set("input", b"a")
    async with client.scope(defer_writes=True):
        assert await client.get("input") == b"a"
        await elsewhere(client.set("input", b"b"))
        assert await double() == await double() == b"bb"
        count = len(asked)
        assert (await double(), len(asked)) == (b"bb", count)
        await client.set("input", b"c")
        await double.invalidate()
        assert await double() == b"cc"


async def test_scopes_nest_and_a_task_that_outlives_one_makes_ordinary_calls(client: Client) -> None:
    go_on = asyncio.Event()

    async def later() -> None:
        await go_on.wait()
        await client.set("late", b"1")
        assert await elsewhere(client.get("late")) == b"1"

    async with client.scope(defer_writes=True):
        task = asyncio.create_task(later())
        await client.set("own", b"1")
        await client.get("k")
        await elsewhere(client.set("k", b"1"))
        async with client.scope():
            assert (await client.get("k"), await client.get("own")) == (b"1", b"1")
            await client.set("own", b"2")
            assert await elsewhere(client.get("own")) == b"2"
        assert await client.get("own") == b"2"
    go_on.set()
    await task


async def test_a_scope_as_a_decorator_begins_afresh_for_each_call(client: Client, asked: list[Any]) -> None:
    @client.scope()
    async def request() -> None:
        assert await client.get("k") == await client.get("k")

    await request()
    await request()
    assert len(asked) == 2


async def test_the_writes_of_a_cancelled_scope_do_not_undo_a_later_call(client: Client) -> None:
    async def request(pause_s: float) -> None:
        async with client.scope(defer_writes=True):
            await client.set("k", b"1")
            await asyncio.sleep(0)
            await client.set_many({"k": b"2", "j": b"2"})
            has_written.set()
            if pause_s:
                await asyncio.sleep(pause_s)

    for pause_s in (600, 0):  # In the block, and while its end waits.
        has_written, task = asyncio.Event(), asyncio.create_task(request(pause_s))
        await has_written.wait()
        task.cancel()
        await asyncio.wait([task])
        assert (task.cancelled(), await client.get_many(["k", "j"])) == (True, {"k": b"2", "j": b"2"})
        await client.delete_many(["k", "j"])


async def test_a_task_does_not_pass_the_writes_for_which_the_end_of_its_scope_waits(client: Client) -> None:
    async def with_lock() -> bytes | None:
        async with client.lock("job", 30):
            return await elsewhere(client.get("j"))

    async with client.scope(defer_writes=True):
        await client.set_many({"k": b"1", "j": b"1"})
        await asyncio.sleep(0)
        await client.set_many({"k": b"2", "j": b"2"})
        later = asyncio.gather(client.set("k", b"late"), client.get("j"), with_lock())
    assert (await later, await client.get("k")) == ([None, b"2", b"2"], b"late")


def test_another_client_in_the_block_does_not_pass_a_deferred_write(distant_cluster: LocalCluster) -> None:
    one, other = (SyncClient(distant_cluster.signed, key=distant_cluster.writers["default"]) for _ in range(2))
    with one, other, one.scope(defer_writes=True):
        for number in range(3):
            one.set("shared", b"%d" % number)
        assert other.get("shared") == b"2"
        one.set("shared", b"3")
        other.set("shared", b"4")
        assert one.get("shared") == b"4"


async def test_hidden_keys_large_values_and_verify_work_as_without_a_scope(asked: list[Any]) -> None:
    spaces = [NamespaceInfo("secret", encryption="client", hide_keys=True)]
    async with LocalCluster(tls=False, namespaces=spaces, byzantine={0: "forged-value"}, op_time=30) as cluster:
        keys = DataKeys([b"1" * 32], names=b"2" * 32)
        client = await cluster.client(namespace="secret", data_keys=keys, verify=True, strict=True)
        async with client.scope(defer_writes=True):
            await client.set_many(PAGE)
            await client.set("large", bytes(1_100_000))
            assert (await client.get_many(PAGE), len(await client.get("large"))) == (PAGE, 1_100_000)
        for _ in range(8):
            assert await show_page(client) == PAGE


async def test_a_new_epoch_is_a_barrier(tmp_path: Path) -> None:
    async with live(tmp_path) as cluster:
        alice, bob = (Client(cluster.signed, key=cluster.founded.writers[name]) for name in ("alice", "bob"))
        async with alice, bob, alice.scope():
            await bob.set("k", b"forged")
            assert await alice.get("k") == b"forged"
            await cluster.change(revoke_writer(cluster.configuration, "bob"))
            await alice.get("other")
            assert await alice.get("k") is None
            with pytest.raises(PermissionDenied):
                async with bob.scope(defer_writes=True):
                    await bob.set("k", b"again")


@pytest.mark.parametrize("has_driver", [False, True])
def test_a_blocking_client_answers_from_memory_in_the_callers_thread(
    distant_cluster: LocalCluster, asked: list[Any], monkeypatch: pytest.MonkeyPatch, has_driver: bool
) -> None:
    with SyncClient(distant_cluster.signed, key=distant_cluster.writers["default"]) as client:
        menu = client.cached(key=f"menu{has_driver}")(lambda: b"tea")
        with client.scope(defer_writes=True):
            for key, value in PAGE.items():
                client.set(key, value)
            assert client.namespace("exact").incr("n")
        if has_driver:
            open_driver(client)
        for _ in range(4):
            with client.scope():
                client.get("session")
                assert (client.get_many(list(PAGE)), menu()) == (PAGE, b"tea")
        with client.scope(defer_writes=True):
            client.get("session")
            client.get("part0")
            with monkeypatch.context() as patch:
                patch.setattr(client._dispatcher, "run", None)
                assert (client.get("part1"), "part2" in client, menu()) == (b"1", True, b"tea")
                client.delete("part1")
                assert client.get("part1") is None
            client.barrier()
            assert context_without_scope().run(client.get, "part1") is None
