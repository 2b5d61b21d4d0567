"""Rules for places where two features of the client meet."""

import asyncio
import math
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorumcache.client import ABSENT, Client, WatchEvent
from quorumcache.client.loaders import get_or_set
from quorumcache.core.client.outcome import Listed, Missed
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver import listing
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.values.envelope import MAGIC
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.testing import LocalCluster


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    spaces = [NamespaceInfo("exact", "exact"), NamespaceInfo("counters", "counter"), NamespaceInfo("sets", "set")]
    async with LocalCluster(tls=False, namespaces=spaces, max_skew=0.02) as running:
        yield running


async def test_atomic_calls_see_a_loaded_value_as_get_does(client: Client) -> None:
    exact = client.within("exact")
    for key in "abc":
        await exact.get_or_set(key, lambda: b"7")
    assert await exact.incr("a") == 8
    assert await exact.append("b", b"0") == 2
    assert await exact.transact(lambda t: t.incr("c")) == 8


async def test_atomic_calls_take_a_stale_value_for_none(client: Client) -> None:
    exact = client.within("exact")
    for key in "abcdef":
        await exact.get_or_set(key, lambda: b"7", 1e-6, stale=60)
    assert await exact.add("a", b"1")
    assert await exact.cas("b", ABSENT, b"1")
    assert await exact.incr("c") == await exact.append("d", b"1") == await exact.transact(lambda t: t.incr("e")) == 1
    assert await exact.update("f", lambda old: old or b"1") == b"1"
    assert {await exact.ttl(key) for key in "abcdef"} == {math.inf}


async def test_append_stores_any_bytes_with_the_clients_time_to_live(client: Client) -> None:
    exact, data = client.namespace("exact", ttl=60), MAGIC + bytes(20)
    assert await exact.append("k", data) == len(data)
    assert await exact.get("k") == data
    assert await exact.ttl("k") != math.inf


async def test_expire_beside_a_deletion_does_not_invent_the_key(client: Client) -> None:
    counter = client.counter("never")
    assert (await asyncio.gather(counter.delete(), counter.expire(60)))[1] is False


async def test_an_addition_creates_its_key_even_if_a_removal_replaces_it(client: Client) -> None:
    await asyncio.gather(client.set_("k", ttl=1000).add("m"), client.set_("k").remove("m"))
    assert 0 < (await client.set_("k").ttl() or 0) <= 1000


@pytest.mark.parametrize("space", ["default", "sets"])
async def test_an_uncertain_miss_hides_no_key_from_clear_or_a_strict_listing(
    client: Client, monkeypatch: pytest.MonkeyPatch, space: str
) -> None:
    await asyncio.gather(client.set("k", b""), client.set_("k").add("m"))
    real = listing._list

    async def all_doubtful(*arguments: Any) -> Listed:
        part = await real(*arguments)
        return Listed(part.keys, list(range(len(part.keys))), part.stop)

    with monkeypatch.context() as patch:
        patch.setattr(listing, "_list", all_doubtful)
        patch.setattr(listing, "read_heads", lambda operations, slots: asyncio.sleep(0, [Missed(0)] * len(slots)))
        with pytest.raises(Unavailable):
            await client.namespace(space, strict=True).scan()
        assert await client.within(space).clear() == 1
    assert (await client.within(space).scan()).keys == []


async def test_a_change_that_arrives_while_a_watch_reads_values_comes_next(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = Operations.read_values

    async def read_during_report(operations: Operations, slots: list[bytes]) -> Any:
        monkeypatch.setattr(Operations, "read_values", real)
        await client.set("b", b"2")
        assert watch._watching is not None
        await watch._ask(watch._watching)
        return await real(operations, slots)

    async with client.watch(values=True) as watch:
        await client.set("a", b"1")
        monkeypatch.setattr(Operations, "read_values", read_during_report)
        changes = [await watch.next(30)]
        async with client.watch(values=True, resume=watch.token) as resumed:
            assert await resumed.next(30) is not None
        changes.append(await watch.next(30))
    assert [each.value for each in changes if isinstance(each, WatchEvent)] == [b"1", b"2"]


@pytest.mark.parametrize(("count", "size"), [(1, 2 << 20), (20_000, 1)])
async def test_a_bulk_write_that_close_ends_names_the_keys_that_failed(client: Client, count: int, size: int) -> None:
    items = {"first": b""} | {str(number): bytes(size) for number in range(count)}
    error, _ = await asyncio.gather(client.set_many(items), client.close(), return_exceptions=True)
    assert isinstance(error, Unavailable | OutcomeUnknown)
    assert isinstance(error.failed[str(count - 1)], Unavailable)


async def test_a_call_after_a_deletion_does_not_get_what_a_locked_loader_read_before(
    cluster: LocalCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, real, later = await cluster.client(), get_or_set.lock_or_value, list[asyncio.Task[bytes]]()

    async def read_just_before_deletion(*arguments: Any) -> Any:
        monkeypatch.setattr(get_or_set, "lock_or_value", real)
        await other.set("k", b"old")
        found = await real(*arguments)
        await other.delete("k")
        later.append(asyncio.create_task(client.get_or_set("k", lambda: b"new")))
        await asyncio.wait(later, timeout=1)
        return found

    monkeypatch.setattr(get_or_set, "lock_or_value", read_just_before_deletion)
    await client.get_or_set("k", lambda: b"old", lock="exact")
    assert await later[0] == b"new"
