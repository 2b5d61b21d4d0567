"""A key's size follows its live content, and not its history."""

import asyncio
import contextlib

import pytest

from quorumcache import PermissionDenied
from quorumcache.core.node.store.fields import key as field_keys
from quorumcache.core.node.store.fields import large_checkpoints as large_keys
from quorumcache.core.types import siblings
from quorumcache.core.types.map import NamedFields
from quorumcache.driver.runtime import increments
from quorumcache.testing import LocalCluster


@pytest.fixture
async def site():
    async with LocalCluster(tls=False) as cluster:
        yield cluster


@pytest.fixture(params=["dead", "stale"])
async def faulty(request):
    async with LocalCluster(tls=False, byzantine={3: "stale"} if request.param == "stale" else {}) as cluster:
        if request.param == "dead":
            await cluster.kill(3)
        yield cluster


async def used(cluster):
    return max([(await cluster.status(node))["bytes_used"] for node in range(3)])


async def shrinks_to(cluster, bytes_max):
    assert await used(cluster) > bytes_max
    async with asyncio.timeout(40):
        while await used(cluster) > bytes_max:  # noqa: ASYNC110
            await asyncio.sleep(2)


async def test_a_set_at_rest_forgets_its_removed_members(faulty):
    online = (await faulty.client()).set_("online")
    await online.add("ada", "bob")
    await online.add(*map(str, range(400)))
    await online.remove(*map(str, range(400)))
    await shrinks_to(faulty, 12_000)
    await online.add("7")
    assert await online.members() == {"ada", "bob", "7"}


async def test_a_counter_at_rest_forgets_its_departed_clients(faulty):
    for number in range(20):
        async with await faulty.client() as client:
            await client.counter("visits").add(number - 12)
    await shrinks_to(faulty, 20_000)
    visits = (await faulty.client()).counter("visits")
    await visits.add()
    assert await visits.value() == -49


async def test_a_sibling_replaces_what_was_read_after_more_clients_than_a_vector_holds(faulty, monkeypatch):
    monkeypatch.setattr(siblings, "SEEN_MAX", 2)
    for _ in range(16):
        async with await faulty.client(serializer="json") as client:
            await client.siblings("count", merge=sum).update(lambda count: (count or 0) + 1)
    await shrinks_to(faulty, 12_000)
    assert await (await faulty.client(serializer="json")).siblings("count").values() == [16]


async def test_a_client_with_more_counters_than_it_remembers_leaks_nothing(site, monkeypatch):
    monkeypatch.setattr(increments, "ADDERS_MAX", 1)
    client = await site.client()
    for name in "ab" * 40:
        await client.counter(name).add()
    await shrinks_to(site, 80_000)
    assert [await client.counter(name).value() for name in "ab"] == [40, 40]


async def test_an_add_after_the_end_of_its_lease_counts_once(site, monkeypatch):
    visits = (await site.client()).counter("visits")
    await visits.add()
    await asyncio.sleep(10)
    monkeypatch.setattr(increments.Adder, "has_ended", property(lambda adder: not adder._until_us))
    await visits.add()
    assert await visits.value() == 2


async def test_removed_members_hold_up_writes_only_at_twice_the_limit(site, monkeypatch):
    monkeypatch.setattr(NamedFields, "fields_max", 4)
    monkeypatch.setattr(field_keys, "KEY_FIELDS_MAX", 4)
    tags = (await site.client()).set_("tags")
    await tags.add(*"abcd")
    with pytest.raises(PermissionDenied, match="no room"):
        await tags.add("e")
    for old, new in zip("abcd", "efgh", strict=True):
        await tags.remove(old)
        await tags.add(new)
    assert len(await tags._fields()) == 8
    with pytest.raises(PermissionDenied, match="no room"):
        await tags.add("a")
    await tags.remove("e", "absent")
    await tags.add("i")
    assert await tags.members() == set("fghi")


async def test_a_map_that_is_full_of_bytes_allows_remove(site, monkeypatch):
    monkeypatch.setattr("quorumcache.core.node.handlers.fields.rules.KEY_SIZE_MAX", 3000)
    full = (await site.client()).map_("full")
    await full.set("large", bytes(2000))
    with contextlib.suppress(PermissionDenied):
        for name in "abcdefghij":
            await full.set(name, b"")
    assert not await full.contains("j")
    await full.remove("large")
    await full.set("j", b"")


async def test_remove_creates_no_key(site):
    client = await site.client()
    await client.set_("gone", ttl=1).add("ada")
    await asyncio.sleep(2)
    for handle in (client.set_("gone"), client.set_("never"), client.map_("never")):
        await handle.remove("ada")
        assert not await handle.exists()


async def test_names_of_a_map_need_no_decoding(site):
    await (await site.client()).map_("user").set("photo", b"\xff")
    assert await (await site.client(serializer="json")).map_("user").names() == ["photo"]


async def test_running_nodes_compute_and_apply_a_large_checkpoint_in_pieces(site, monkeypatch):
    monkeypatch.setattr(large_keys, "PIECE_FIELDS", 4)
    monkeypatch.setattr(NamedFields, "checkpoint_of", lambda *_: pytest.fail("a node has computed it in one step"))
    tags = (await site.client()).set_("tags")
    await tags.add(*map(str, range(30)))
    await tags.remove(*map(str, range(10, 30)))
    await asyncio.sleep(10)
    assert len(await tags._fields()) == 10
