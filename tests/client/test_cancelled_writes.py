"""A write whose caller has left replaces nothing later, except a loader's result (§4, write 8; §17, client rule 6)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

import sim
from quorumcache import ReadThrough
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.exact import conditional
from quorumcache.driver.namespace.operations import operations_of
from tests.client.test_lasting_writes import leave

pytestmark = pytest.mark.filterwarnings("ignore::sim.NoEffectWarning")

Call = Callable[[Any], Awaitable[Any]]


def play(program: Call, **settings: Any) -> Any:
    return sim.check(program, [0], faults=0, writers=["ada", "bob"], events_max=10**8, **settings)[0]


def after_cut(before: Call, early: Call, later: Call, result: Call, space: str = "default", **settings: Any) -> Any:
    """Ada leaves her `early` call during a cut. Bob makes the other calls, and the `later` one before she is back."""

    async def program(cluster: Any) -> Any:
        ada, bob = [await cluster.client(name, namespace=space) for name in ("ada", "bob")]
        await ada.set("other", b"")
        await before(bob)
        await asyncio.sleep(1)
        cluster.inject("cut ada")
        await leave(early(ada))
        await asyncio.sleep(1)
        await later(bob)
        await asyncio.sleep(0.2)
        cluster.inject("heal")
        await asyncio.sleep(15)
        return await result(bob)

    return play(program, **settings)


async def nothing(cache: Any) -> None:
    pass


def put(value: bytes) -> Call:
    return lambda cache: cache.set("key", value)


async def get(cache: Any) -> Any:
    return await cache.get("key")


async def delete(cache: Any) -> None:
    await cache.delete("key")


async def delete_as_a_backend(cache: Any) -> None:
    operations = operations_of(cache)
    await conditional.delete(operations, operations.slot("key"), lambda outcome: True, [])


async def touch(cache: Any) -> None:
    assert await cache.touch("key", "1h")


async def put_and_touch(cache: Any) -> None:
    await cache.set("key", b"new")
    await touch(cache)


async def put_in_a_row(cache: Any) -> None:
    await asyncio.gather(*(cache.set("key", b"early %d" % number) for number in range(3)))


async def put_in_a_transaction(cache: Any) -> None:
    async with cache.transaction() as transaction:
        transaction.set("key", b"early")
        transaction.set("second", b"early")


async def load(cache: Any) -> None:
    await cache.get_or_set("key", lambda: b"old", ttl=600)


async def load_large(cache: Any) -> None:
    await cache.get_or_set("key", lambda: bytes(1_100_000), ttl=600, cache_timeout=60)


async def read_through(cache: Any) -> None:
    async def old_row(key: str) -> bytes:
        return b"old"

    await ReadThrough(cache, old_row).get("key")


@pytest.mark.parametrize(
    ("space", "early", "later", "wanted"),
    [
        ("default", delete, put(b"new"), b"new"),
        ("default", delete_as_a_backend, put(b"new"), b"new"),
        ("default", put(b"early"), put_and_touch, b"new"),
        ("exact", put(b"early"), put(b"new"), b"new"),
        ("exact", put(b"early"), delete, None),
        ("exact", put_in_a_row, put(b"new"), b"new"),
        ("exact", put_in_a_transaction, put(b"new"), b"new"),
        ("exact", delete, put(b"new"), b"new"),
    ],
)
def test_a_later_write_stays(space: str, early: Call, later: Call, wanted: bytes | None) -> None:
    assert after_cut(put(b"old"), early, later, get, space) == wanted


@pytest.mark.parametrize("space", ["default", "exact"])
@pytest.mark.parametrize("later", [load, load_large, read_through])
@pytest.mark.parametrize(("early", "wanted"), [(delete, None), (put(b"early"), b"early")], ids=["delete", "set"])
def test_a_result_of_a_loader_goes(space: str, later: Call, early: Call, wanted: bytes | None) -> None:
    assert after_cut(nothing, early, later, get, space) == wanted


@pytest.mark.parametrize("later", [nothing, load])
def test_a_transaction_lands_unless_a_later_write_is_in_its_way(later: Call) -> None:
    assert after_cut(nothing, put_in_a_transaction, later, get, "exact") == b"early"


async def delete_others(cache: Any) -> None:
    await cache.delete_many([f"other:{number}" for number in range(300)])
    await asyncio.sleep(2)


@pytest.mark.parametrize("early", [delete, delete_as_a_backend])
@pytest.mark.parametrize("later", [nothing, touch, delete_others])
def test_a_deletion_removes_the_old_value(early: Call, later: Call) -> None:
    assert after_cut(put(b"old"), early, later, get) is None


def test_a_deletion_lands_in_mode_primary() -> None:
    spaces = [NamespaceInfo("quick", mode="primary")]
    assert after_cut(put(b"old"), delete, delete_others, get, "quick", namespaces=spaces) is None


@pytest.mark.parametrize("early", [delete, put(b"early")])
def test_a_full_cache_shows_the_later_value_or_a_miss(early: Call) -> None:
    async def put_and_fill(cache: Any) -> None:
        await cache.set("key", b"new")
        await asyncio.sleep(1)
        for number in range(40):
            await cache.set(f"ballast:{number}", bytes(50_000))
        assert await cache.get("ballast:0") is None

    assert after_cut(put(b"old"), early, put_and_fill, get, memory_mib=1) in (b"new", None)


def test_a_deletion_removes_a_key_in_use_from_a_full_cache() -> None:
    async def read_and_fill(cache: Any) -> None:
        for number in range(40):
            assert [await cache.get("key") for _ in range(2)] == [b"old"] * 2
            await asyncio.sleep(0.05)
            await cache.set(f"ballast:{number}", bytes(50_000))
        assert await cache.get("ballast:0") is None

    assert after_cut(put(b"old"), delete, read_and_fill, get, memory_mib=1) is None


@pytest.mark.parametrize("end", [lambda counter: counter.delete(), lambda counter: counter.expire(1)])
def test_the_end_of_a_counter_takes_no_later_add_along(end: Call) -> None:
    async def add(cache: Any) -> None:
        await cache.counter("sales").add(5)

    def early(cache: Any) -> Any:
        return end(cache.counter("sales"))

    assert after_cut(add, early, add, lambda cache: cache.counter("sales").value()) == 10


def test_the_end_of_a_crdt_lands_in_a_healthy_cluster() -> None:
    async def program(cluster: Any) -> Any:
        cache = await cluster.client("ada")
        cart, tries = cache.map_("cart"), cache.counter("tries")
        await cart.set("tea", b"1")
        await tries.add(5)
        await asyncio.sleep(1)
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(cart.delete(), tries.expire(2)), 0.01)
        await asyncio.sleep(4)
        return await cart.get("tea"), await tries.value()

    assert play(program, round_trip_ms=40) == (None, 0)
