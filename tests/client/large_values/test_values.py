"""Values above 1 MiB are whole or missing, and leave no pages behind. Most tests lower that limit to 64 bytes."""

import asyncio
import io
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from quorumcache.client import Client, DataKeys
from quorumcache.client.large_values import values as large_values
from quorumcache.core.client.pending_write import StampRange
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, TIME_US_MAX, slot_of
from quorumcache.driver.listing import stored_keys
from quorumcache.driver.namespace.operations import Fill, Operations
from quorumcache.driver.namespace.paging import PAGE_PREFIX
from quorumcache.errors import InvalidValue, OutcomeUnknown, Unavailable
from quorumcache.gateway.http import HttpGateway
from quorumcache.ops.backup import back_up
from quorumcache.ops.backup_file import create_backup, open_backup
from quorumcache.ops.restore import Restorer
from quorumcache.redis_store.executor import sweeper
from quorumcache.redis_store.salts import is_evictable
from quorumcache.redis_store.structures import long_string
from quorumcache.testing import LocalCluster
from tests.support.backups import redis_over

SPACES = [NamespaceInfo("exact", "exact"), NamespaceInfo("secret", encryption="client", hide_keys=True)]
DATA_KEYS = DataKeys.generate()
FIRST, SECOND = b"first " * 16, b"\xc1qr\x01" + bytes(92)
#: Three pages and an owner record.
PARTS = 4
everywhere = pytest.mark.parametrize("name", ["default", "exact", "secret"])


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    monkeypatch.setattr(long_string, "SHORT_BYTES_MAX", 64)
    monkeypatch.setattr(long_string, "STRING_PAGE_BYTES", 40)
    async with LocalCluster(f=0, tls=False, namespaces=SPACES, max_skew=0.02) as running:
        yield running


async def client_of(cluster: LocalCluster, name: str) -> Client:
    return await cluster.client(namespace=name, data_keys=DATA_KEYS)


async def pages_of(client: Client) -> list[bytes]:
    page = await (await stored_keys(client._operations)).page(PAGE_PREFIX, 10_000, None)
    return sorted(slot_of(client.namespace_name.encode(), key) for key in page.keys)


@everywhere
async def test_every_read_returns_the_whole_value(cluster: LocalCluster, name: str) -> None:
    writer, reader = await client_of(cluster, name), await client_of(cluster, name)
    values = {"a": FIRST, "small": b"1", "b": SECOND}
    await writer.set_many(values, ttl=100)
    for each in (reader, reader.near(), reader.near(staleness=5)) * 2:
        assert (await each.get("b"), await each.get_many(values)) == (SECOND, values)
    assert await writer.get_or_set("c", lambda: FIRST, 100) == await reader.get_or_set("c", bytes) == FIRST
    assert await writer.touch("a", 1000)
    assert (await reader.get("a"), await reader.ttl("a") > 900) == (FIRST, True)
    assert len(await pages_of(reader)) == 3 * PARTS
    assert (await writer.clear(), await pages_of(reader)) == (4, [])


@everywhere
async def test_a_write_frees_the_pages_that_it_replaces(cluster: LocalCluster, name: str) -> None:
    one, two = await client_of(cluster, name), await client_of(cluster, name)
    await one.set("k", FIRST)
    await two.set("k", SECOND)
    assert len(await pages_of(one)) == PARTS
    await two.set("k", b"small")
    await one.set("other", FIRST)
    await (two if name == "exact" else one).delete("other")
    assert await pages_of(one) == []


@everywhere
async def test_a_value_that_lost_a_page_is_missing_and_its_rest_goes(cluster: LocalCluster, name: str) -> None:
    client = await client_of(cluster, name)
    await client.set("k", FIRST)
    await client._operations.write((await pages_of(client))[-1], DELETE, b"", 0)
    assert (await client.get("k"), await client.exists("k"), await pages_of(client)) == (None, False, [])


@everywhere
async def test_a_sweep_frees_the_pages_of_a_sleeping_writer_which_then_fails(
    cluster: LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeper, "STAGING_S_MAX", 5)
    monkeypatch.setattr(sweeper, "PAGE_SWEEP_S", 2)
    client, write_pages = await client_of(cluster, name), large_values.write_pages
    await client.set_many({"k": FIRST})

    async def sleeping(*arguments: Any) -> int:
        latest_us = await write_pages(*arguments)
        assert await client.sweep() == 0
        await asyncio.sleep(20)
        assert len(await pages_of(client)) == PARTS
        return latest_us

    monkeypatch.setattr(large_values, "write_pages", sleeping)
    with pytest.raises(Unavailable, match="took too long"):
        await client.set_many({"k": SECOND})
    assert await client.get("k") == FIRST


@pytest.mark.parametrize("arrives", [True, False])
async def test_a_sweep_keeps_the_pages_of_a_root_that_may_still_replace_a_value(
    cluster: LocalCluster, arrives: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeper, "STAGING_S_MAX", 1)
    client, late = await client_of(cluster, "default"), []
    await client.set("k", b"old")
    space, write = client._operations, Operations.write_fills

    async def hiding_the_root(self: Operations, writes: Any) -> Any:
        if writes[0].slot == space.slot("k"):
            late.extend(writes)
            raise OutcomeUnknown("only one node has the root, and it is down")
        return await write(self, writes)

    with monkeypatch.context() as patch:
        patch.setattr(Operations, "write_fills", hiding_the_root)
        with pytest.raises(OutcomeUnknown):
            await client.set_many({"k": FIRST})
    await asyncio.sleep(15)
    assert await client.sweep() == 0
    await (space.write_fills(late) if arrives else client.set("k", b"new"))
    await client.sweep()
    assert (await client.get("k"), bool(await pages_of(client))) == (FIRST if arrives else b"new", arrives)


@pytest.mark.parametrize("has_rival", [True, False])
async def test_a_refused_root_is_overtaken_by_a_rival_or_gets_another_time(
    cluster: LocalCluster, has_rival: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, rival = await client_of(cluster, "default"), await client_of(cluster, "default")
    await client.set("k", b"old")
    put_within, times_us = large_values._Write._put_within, []

    async def refused_at_first(self: Any, stamp_range: StampRange) -> Any:
        times_us.append(stamp_range.latest_us)
        if has_rival:
            await asyncio.sleep(0.1)
            await rival.set("k", b"rival")
        return await put_within(self, stamp_range if has_rival or len(times_us) > 1 else StampRange(1, 1))

    monkeypatch.setattr(large_values._Write, "_put_within", refused_at_first)
    await client.set_many({"k": FIRST})
    expected = (b"rival", 0, 2) if has_rival else (FIRST, PARTS, 2)
    assert (await client.get("k"), len(await pages_of(client)), len(set(times_us))) == expected


async def test_a_refused_root_is_not_overtaken_by_a_touch_of_the_old_value(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await client_of(cluster, "default")
    await client.set("k", b"old")
    put_within, ranges = large_values._Write._put_within, []

    async def refused_twice(self: Any, stamp_range: StampRange) -> Any:  # The first attempt is repeated in any case.
        ranges.append(stamp_range)
        if len(ranges) > 2:
            return await put_within(self, stamp_range)
        assert await client.touch("k", 600)
        return await put_within(self, StampRange(1, 1))

    monkeypatch.setattr(large_values._Write, "_put_within", refused_twice)
    await client.set_many({"k": FIRST})
    assert await client.get("k") == FIRST


async def test_a_repeated_root_frees_the_value_that_a_small_rival_replaced(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, other = await client_of(cluster, "default"), await client_of(cluster, "default")
    await other.set("k", SECOND)
    put_within = large_values._Write._put_within

    async def overtaken_once(self: Any, stamp_range: StampRange) -> Any:
        monkeypatch.setattr(large_values._Write, "_put_within", put_within)
        await asyncio.sleep(0.1)
        await client.set("k", b"small")
        return await put_within(self, stamp_range)

    monkeypatch.setattr(large_values._Write, "_put_within", overtaken_once)
    await client.set_many({"k": FIRST})
    assert (await client.get("k"), len(await pages_of(client))) == (FIRST, PARTS)


async def test_a_large_value_replaces_one_whose_time_is_ahead(cluster: LocalCluster) -> None:
    client = await client_of(cluster, "default")
    await client.set("k", b"old")
    space = client._operations
    ahead_us = space.cluster_us() + space.configuration.max_skew_us * 9 // 10
    await space.write_fills([Fill(space.slot("k"), b"ahead", 0, b"", StampRange(ahead_us, TIME_US_MAX))])
    await (await client_of(cluster, "default")).set_many({"k": FIRST})
    assert await client.get("k") == FIRST


async def test_a_root_under_another_key_neither_shows_nor_frees_encrypted_pages(cluster: LocalCluster) -> None:
    client = await client_of(cluster, "secret")
    await client.set("k", FIRST)
    space = client._operations
    root, *pages = await space.read_many([space.slot("k"), *await pages_of(client)])
    assert not any(b"first" in each.salted for each in (root, *pages))
    await space.write(space.slot("copy"), PUT, root.salted[SALT_BYTES:], 0)
    assert (await client.get("copy"), await client.get("k")) == (None, FIRST)


async def test_listings_and_watches_show_no_pages(cluster: LocalCluster) -> None:
    client = await cluster.client()
    async with client.watch(values=True) as watch:
        await client.set("k", FIRST)
        change = await watch.next(30)
    assert (change.key, change.value) == ("k", FIRST)
    assert [key async for key in client.keys("")] == (await client.scan()).keys == ["k"]


async def test_atomic_changes_take_large_values(cluster: LocalCluster) -> None:
    one, two = await client_of(cluster, "exact"), await client_of(cluster, "exact")
    (token,) = filter(None, await asyncio.gather(one.add("k", FIRST), two.add("k", FIRST)))
    assert await two.cas("k", SECOND, b"no") is None
    assert await two.cas("k", FIRST, SECOND) > token
    assert await one.transact(lambda t: t.get("k")) == SECOND
    assert await one.update("k", lambda value: b"%d" % len(value)) == b"96"
    assert await pages_of(one) == []
    assert sorted(await asyncio.gather(one.append("k", FIRST), two.append("k", FIRST))) == [98, 194]
    assert await one.get("k") == b"96" + FIRST * 2


async def test_python_and_redis_clients_share_long_strings(cluster: LocalCluster) -> None:
    client = await client_of(cluster, "exact")
    await client.set("k", FIRST)
    assert not is_evictable((await client._operations.read(client._operations.slot("k"))).salted)
    async with redis_over(client) as redis:
        assert await redis.append("k", "!") == len(FIRST) + 1
        await redis.set("theirs", SECOND)
        assert await client.get_many(["k", "theirs"]) == {"k": FIRST + b"!", "theirs": SECOND}


@everywhere
async def test_a_backup_restores_a_large_value(cluster: LocalCluster, name: str, tmp_path: Path) -> None:
    client = await client_of(cluster, name)
    await client.set("k", SECOND, ttl=1000)
    with create_backup(tmp_path / "backup") as writer:
        assert (await back_up(cluster.signed, None, [name], writer, timeout_s=30)).counts == {name: 1}
    await client.delete("k")
    with open_backup(tmp_path / "backup") as backup:
        assert backup.verify().counts == {name: 1}
        assert await Restorer(backup, client, (), DATA_KEYS, overwrite=False).run([name]) == {"restored": 1}
    assert (await client.get("k"), len(await pages_of(client))) == (SECOND, PARTS)


async def test_real_sizes_work_in_python_and_over_http() -> None:
    value = random.Random(0).randbytes((1 << 20) + 1)
    async with LocalCluster(f=0, tls=False) as cluster, aiohttp.ClientSession() as http:
        gateway = HttpGateway(client := await cluster.client(), host="127.0.0.1", port=0)
        await gateway.start()
        async with http.put(f"http://127.0.0.1:{gateway.port}/v1/default/k", data=io.BytesIO(value)) as response:
            assert response.status == 204
        await gateway.stop()
        assert hash(await client.get("k")) == hash(value)
        with pytest.raises(InvalidValue, match="at most 67108864"):
            await client.set("k", bytes((64 << 20) + 1))


async def test_the_lifetime_of_an_exact_value_begins_with_its_root(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, write_pages = await client_of(cluster, "exact"), large_values.write_pages

    async def slowly(*arguments: Any) -> int:
        await asyncio.sleep(3)
        return await write_pages(*arguments)

    monkeypatch.setattr(large_values, "write_pages", slowly)
    space = client._operations
    await space.paging.write(space, space.base_slot(b"k"), space.encode(FIRST), space.expiry(2), None)
    assert 1 < (await client.ttl("k") or 0) <= 2
