"""Watches that report the end of a time to live."""

import asyncio

import pytest

from quorumcache import Client, Misuse
from quorumcache.client import Gap, expiries
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.testing import LocalCluster
from tests.support.changing_cluster import live


async def expired_in(watch, quiet_s=3):
    """Return the keys that expire until the watch is quiet."""
    keys = []
    while (change := await watch.next(quiet_s)) is not None:
        if change.expired:
            assert change.deleted
            keys.append(change.key)
    return keys


@pytest.mark.parametrize("namespace", ["default", "exact"])
@pytest.mark.parametrize("values", [False, True])
async def test_each_expiry_is_reported_once_and_no_other_end_counts_as_one(namespace, values):
    async with LocalCluster(tls=False, max_skew=0.02, byzantine={1: "stale"}) as cluster:
        client = await cluster.client(namespace=namespace)
        await client.set_many(dict.fromkeys(["w:old", "w:renewed", "w:kept", "w:deleted", "other"], b""), ttl=2)
        async with client.watch("w:", expired=True, values=values) as watch:
            await client.set("w:new", b"", ttl=3)
            await client.touch("w:renewed", 4)
            await client.set("w:kept", b"")
            await client.delete("w:deleted")
            assert await expired_in(watch) == ["w:old", "w:new", "w:renewed"]


@pytest.mark.parametrize(("namespace", "kind", "item"), [("counters", "counter", 1), ("sets", "set_", "a")])
async def test_a_key_with_fields_expires_as_a_whole(client, namespace, kind, item):
    handle = getattr(client, kind)
    await handle("old", ttl=2).add(item)
    await client.namespace("exact").set("no set", b"", ttl=2)
    async with client.namespace(namespace).watch(expired=True) as watch:
        await handle("old").add(item)
        await handle("new", ttl=3).add(item)
        await handle("shortened", ttl=60).add(item)
        await handle("shortened").expire(4)
        assert await expired_in(watch) == ["old", "new", "shortened"]


async def test_a_late_and_impatient_caller_gets_only_true_expiries(client):
    await client.set_many(dict.fromkeys(["ends", "renewed", "deleted"], b""), ttl=1)
    async with client.watch(expired=True) as watch:
        await client.set("renewed", b"", ttl=60)
        await client.delete("deleted")
        await asyncio.sleep(2)
        changes = [await watch.next(0.02) for _ in range(50)]
    assert [change.key for change in changes if change and change.expired] == ["ends"]


async def test_a_resumed_watch_admits_that_it_may_have_missed_expiries(client):
    await client.set("k", b"", ttl=2)
    async with client.watch(key="k", expired=True) as watch:
        token = watch.token
    async with client.watch(key="k", expired=True, resume=token) as watch:
        assert isinstance(await anext(watch), Gap)
        assert await expired_in(watch) == ["k"]


async def test_too_many_expiring_keys_are_refused(client, monkeypatch):
    monkeypatch.setattr(expiries, "EXPIRING_KEYS_MAX", 2)
    await client.set_many(dict.fromkeys("abc", b""), ttl=60)
    with pytest.raises(Misuse, match="longer prefix"):
        await anext(client.watch(expired=True))


async def test_a_key_whose_write_fell_into_a_gap_is_followed_too(tmp_path):
    async with (
        live(tmp_path) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"]) as client,
        client.watch(expired=True) as watch,
    ):
        await cluster.change(amend.add_namespace(cluster.configuration, NamespaceInfo("other")))
        await client.set("k", b"", ttl=2)
        assert isinstance(await anext(watch), Gap)
        while isinstance(change := await watch.next(30), Gap) or not change.expired:
            pass
        assert change.key == "k"


def test_the_blocking_client_reports_expiries(sync_client):
    with sync_client.watch(key="brief", expired=True) as watch:
        sync_client.set("brief", b"", ttl=0.2)
        assert [watch.next(30).expired for _ in range(2)] == [False, True]
