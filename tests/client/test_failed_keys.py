"""After the error of a bulk write, each of its keys is either stored or in `error.failed`."""

import gc
import weakref

import pytest

from quorumcache import Client, InvalidKey, InvalidValue, Misuse, QueueFull, SqliteStore, Unavailable, WriteBehind
from quorumcache.testing import LocalCluster

PRICES = {"tea": 3, "milk": 1, "jam": 4}
WRITES = {
    "set_many": lambda cache, items: cache.set_many(items),
    "set_many by keyword": lambda cache, items: cache.set_many(items=items),
    "delete_many": lambda cache, items: cache.delete_many(iter(items)),
    "delete_many by keyword": lambda cache, items: cache.delete_many(keys=iter(items)),
    "invalidate_tags": lambda cache, items: cache.invalidate_tags(*items),
    "near set_many": lambda cache, items: cache.near().set_many(items),
    "near delete_many": lambda cache, items: cache.near().delete_many(items),
    "map's set_many": lambda cache, items: cache.map_("prices").set_many(items),
    "map's remove": lambda cache, items: cache.map_("prices").remove(*items),
    "set's add": lambda cache, items: cache.set_("goods").add(*items),
    "set's remove": lambda cache, items: cache.set_("goods").remove(*items),
}


async def test_an_outage_fails_all_keys_of_new_and_connected_clients():
    async with LocalCluster(tls=False) as cluster:
        connected = await cluster.client(serializer="json")
        new = Client(cluster.signed, key=cluster.writers["default"], serializer="json", connect_timeout=0.5)
        await cluster.kill(0)
        await cluster.kill(1)
        for cache in (connected, new):
            for name, write in WRITES.items():
                with pytest.raises(Unavailable) as raised:
                    await write(cache, PRICES)
                assert raised.value.failed.keys() == PRICES.keys(), name
        await new.close()


async def test_one_invalid_key_or_value_fails_all_keys(tmp_path):
    async with LocalCluster(tls=False) as cluster:
        cache = await cluster.client(serializer="json")
        for name, write in WRITES.items():
            with pytest.raises(Misuse) as raised:
                await write(cache, items := PRICES | {"x" * 2000: 1})
            assert list(raised.value.failed) == list(items), name
        for target in (cache, cache.map_("prices"), cache.outbox(tmp_path).map_("prices")):
            with pytest.raises(InvalidValue) as raised:
                await target.set_many(items := PRICES | {"sizes": {1, 2}})
            assert list(raised.value.failed) == list(items)
        with pytest.raises(InvalidKey) as raised:
            await cache.delete_many("tea")
        assert not raised.value.failed


async def test_a_full_queue_fails_all_keys(tmp_path):
    async with LocalCluster(tls=False) as cluster:
        cache = await cluster.client()
        items = {str(number): bytes(500_000) for number in range(3)}
        with pytest.raises(QueueFull) as raised:
            await cache.outbox(tmp_path / "outbox", bytes_max=1 << 20).map_("pages").set_many(items)
        assert list(raised.value.failed) == list(items)
        store = SqliteStore(tmp_path / "rows.db")
        async with WriteBehind(cache, store, queue=tmp_path / "queue") as rows:
            with pytest.raises(InvalidValue) as raised:
                await rows.set_many({"tea": b"3", "milk": None})
        await store.close()
        assert list(raised.value.failed) == ["tea", "milk"]


async def test_the_error_of_a_deferred_write_also_names_the_keys_of_the_call_that_it_stops():
    async with LocalCluster(tls=False) as cluster:
        cache = await cluster.client(serializer="json")
        await cluster.kill(0)
        await cluster.kill(1)
        async with cache.scope(defer_writes=True):
            await cache.set("earlier", 1)
            with pytest.raises(Unavailable, match="deferred") as raised:
                await cache.map_("prices").set_many(PRICES)
        assert raised.value.failed.keys() == {"earlier", *PRICES}


def test_a_closed_blocking_client_fails_all_keys():
    with LocalCluster(tls=False) as cluster:
        cache = cluster.sync_client(serializer="json")
        cache.close()
        for name, write in WRITES.items():
            with pytest.raises(Misuse, match="closed") as raised:
                write(cache, PRICES)
            assert list(raised.value.failed) == list(PRICES), name


class Page(dict):
    """A value that a weak reference can follow."""


async def test_a_failed_write_frees_its_values_without_the_garbage_collector():
    async with LocalCluster(tls=False) as cluster:
        cache = await cluster.client(serializer="pickle")
        await cluster.kill(0)
        await cluster.kill(1)
        gc.disable()
        try:
            for target in (cache, cache.map_("pages")):
                pages = {"home": Page()}
                page = weakref.ref(pages["home"])
                with pytest.raises(Unavailable):
                    await target.set_many(pages)
                del pages
                assert page() is None, target
        finally:
            gc.enable()


class TooLong(InvalidValue):
    def __init__(self, size, limit):
        super().__init__(f"{size} bytes, not {limit}")
        self.size = size


class LikeDict:
    items, keys, values = PRICES.items, PRICES.keys, PRICES.values

    def __iter__(self):
        return iter(PRICES)


class Refusing:
    def dumps(self, value):
        raise TooLong(5, 3)

    def loads(self, data):
        return data


async def test_a_bulk_write_keeps_the_error_of_its_serializer_and_takes_any_object_with_items():
    async with LocalCluster(f=0, tls=False) as cluster:
        cache = await cluster.client(serializer="json")
        await cache.set_many(LikeDict())
        assert await cache.get_many(PRICES) == PRICES
        with pytest.raises(TooLong, match=r"^5 bytes, not 3$") as caught:
            await cache.namespace(serializer=Refusing()).set_many(LikeDict())
        assert (caught.value.size, list(caught.value.failed)) == (5, list(PRICES))
