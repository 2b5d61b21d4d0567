"""Lazy keys and values, such as the queries of an ORM, load in the thread that has made them."""

import json
import threading

import pytest

from quorumcache import InvalidValue, Misuse, SyncReadThrough
from quorumcache.testing import LocalCluster

TEAS = ["green", "black"]


class Query:
    """Loads its rows when it is read or pickled, and only in its own thread."""

    def __init__(self):
        self._thread = threading.get_ident()

    def __iter__(self):
        assert threading.get_ident() == self._thread, "the query has left the thread of its connection"
        return iter(TEAS)

    def __reduce__(self):
        return list, (list(self),)


@pytest.fixture(scope="module")
def cache():
    with LocalCluster(tls=False, op_time=30) as cluster:
        yield cluster.sync_client(serializer="pickle")


def test_plain_writes_serialize_in_the_callers_thread(cache):
    cache.set("set", Query())
    cache.set(key="keyword", value=Query())
    cache.set_many({"many": Query()})
    cache.write("write", Query())
    cache.near().set("near", Query())
    keys = ["set", "keyword", "many", "write", "near"]
    assert cache.get_many(keys) == dict.fromkeys(keys, TEAS)


def test_exact_writes_serialize_in_the_callers_thread(cache):
    exact = cache.namespace("exact")
    assert exact.add("teas", Query())
    assert exact.cas("teas", Query(), Query())
    assert exact.get("teas") == TEAS


def test_maps_and_siblings_serialize_in_the_callers_thread(cache):
    shelves = cache.map_("shelves")
    shelves["top"] = Query()
    shelves.set_many({"low": Query()})
    assert shelves.items() == {"top": TEAS, "low": TEAS}
    cache.siblings("teas").write(Query())
    assert cache.siblings("teas").values() == [TEAS]


def test_loaders_serialize_in_their_own_thread(cache):
    assert cache.cached(ttl=60, key="cached")(lambda: Query())() == TEAS
    assert cache.get_or_set("loaded", Query, background=True) == TEAS
    with SyncReadThrough(cache, lambda key: Query()) as rows:
        assert rows.get("row") == TEAS


async def test_an_async_client_serializes_in_the_thread_of_a_blocking_function():
    async with LocalCluster(tls=False) as cluster:
        cache = await cluster.client(serializer="pickle")
        assert await cache.cached(ttl=60, key="teas")(lambda: Query())() == TEAS


def test_keys_are_listed_in_the_callers_thread(cache):
    cache.counter("green").add(2)
    cache.set("green", 1)
    assert cache.counter_values(keys=Query()) == {"green": 2, "black": 0}
    assert cache.get_many(Query()) == {"green": 1}
    assert cache.map_("empty").get_many(Query()) == {}
    cache.set_("names").add("green")
    cache.delete_many(cache.set_("names"))
    assert not cache.exists("green")


def test_a_refused_value_still_raises_the_serializers_error(cache):
    with pytest.raises(InvalidValue) as raised:
        cache.set_many({"fine": 1, "lock": threading.Lock()})
    assert list(raised.value.failed) == ["fine", "lock"]


class NotingThreads:
    def __init__(self):
        self.threads = set()

    def dumps(self, value):
        self.threads.add(threading.get_ident())
        return json.dumps(value, default=list).encode()

    def loads(self, data):
        return json.loads(data)


def test_a_blocking_client_gives_all_values_to_an_own_serializer_in_the_callers_thread(cache):
    """It may read that thread's time zone, tenant or database."""
    own = cache.namespace(serializer=(serializer := NotingThreads()))
    own.set("plain", {"teas": TEAS})
    own.get_or_set("plain result", lambda: TEAS, ttl=60)
    own.cached(ttl=60)(lambda: TEAS)()
    own.set("nested", {"teas": Query()})
    assert serializer.threads == {threading.get_ident()}
    assert own.get("nested") == own.get("plain") == {"teas": TEAS}


async def test_an_async_client_gives_plain_results_to_an_own_serializer_in_its_loop():
    """It may keep a compressor, which crashes if two threads use it at once."""
    async with LocalCluster(f=0, tls=False) as cluster:
        client = await cluster.client(serializer=(serializer := NotingThreads()))
        plain = client.cached(ttl=60, key=lambda: "plain")(lambda: TEAS)
        assert await plain() == await plain() == TEAS
        assert serializer.threads == {threading.get_ident()}
        lazy = client.cached(ttl=60, key=lambda: "lazy")(lambda: {"teas": Query()})
        await lazy()
        assert await lazy() == {"teas": TEAS}


def test_a_blocking_transaction_refuses_a_lazy_function(cache):
    def reserve(transaction):
        yield transaction.set("seat", "ada")

    with pytest.raises(Misuse, match="yield"):
        cache.namespace("exact").transact(reserve)
