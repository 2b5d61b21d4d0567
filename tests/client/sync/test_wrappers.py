"""The blocking client has the methods of the asynchronous one, for use from any thread, with the same docstrings."""

import enum
import inspect
from typing import Any

import pytest

from quorumcache.client import Client, NearCache, Outbox, SyncClient, SyncOutbox
from quorumcache.client.backing import (
    ReadThrough,
    SyncReadThrough,
    SyncWriteBehind,
    SyncWriteThrough,
    WriteBehind,
    WriteThrough,
)
from quorumcache.client.collections.counter import CounterHandle
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.sets import SetHandle
from quorumcache.client.collections.siblings import SiblingsHandle
from quorumcache.client.loaders.cached import CachedFunction
from quorumcache.client.sync import handles as collections
from quorumcache.client.sync.handles import SyncLock, SyncNearCache, SyncWatch
from quorumcache.client.sync.loaders import SyncCachedFunction
from quorumcache.client.watch import Watch
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.exact.locks import Lock
from quorumcache.errors import InvalidValue
from quorumcache.testing import LocalCluster

TWINS = [
    (SyncClient, Client),
    (SyncNearCache, NearCache),
    (SyncCachedFunction, CachedFunction),
    (SyncOutbox, Outbox),
    (SyncLock, Lock),
    (SyncWatch, Watch),
    (SyncReadThrough, ReadThrough),
    (SyncWriteThrough, WriteThrough),
    (SyncWriteBehind, WriteBehind),
    (collections.SyncCounter, CounterHandle),
    (collections.SyncMap, MapHandle),
    (collections.SyncSet, SetHandle),
    (collections.SyncSiblings, SiblingsHandle),
]


@pytest.mark.parametrize(("kind", "twin"), TWINS, ids=lambda kind: kind.__name__)
def test_every_method_has_its_own_docstring_without_await(kind: type, twin: type) -> None:
    assert inspect.getdoc(kind)
    names = [name for name in dir(kind) if not name.startswith("_")]
    assert names
    for name in names:
        text, other = inspect.getdoc(getattr(kind, name)) or "", inspect.getdoc(getattr(twin, name, None)) or ""
        assert len(text) > 10, f"{kind.__name__}.{name} is not explained"
        assert "await " not in text, name
        assert not text.startswith("See "), name
        if other and name in vars(kind) and inspect.isroutine(getattr(twin, name, None)):
            assert text.split()[:3] == other.replace("await ", "").split()[:3], name


def test_docstring_examples_use_blocking_calls() -> None:
    assert 'name = client.get("user:7", default=b"nobody")' in (SyncClient.get.__doc__ or "")
    assert 'with client.watch("user:") as watch:\n        for change in watch' in (SyncClient.watch.__doc__ or "")


def test_get_many_and_delete_many_accept_the_generator_of_keys(sync_client: SyncClient) -> None:
    """`keys()` blocks. So the caller's thread has to iterate over it: the client's event loop would deadlock."""
    sync_client.set_many({f"listed:{i}": b"v" for i in range(5)})
    assert len(sync_client.get_many(sync_client.keys("listed:"))) == 5
    sync_client.delete_many(sync_client.keys("listed:"))
    assert list(sync_client.keys("listed:")) == []


def test_whether_a_key_is_there(sync_client: SyncClient) -> None:
    sync_client.set("here", b"", ttl=60)
    assert "here" in sync_client
    assert sync_client.exists(b"here")
    assert "not here" not in sync_client
    assert not sync_client.exists("not here", strict=True)


class Key(enum.StrEnum):
    USER = "enum:user"


class Count(enum.IntEnum):
    TWO = 2


def test_members_of_enums_are_texts_and_numbers(sync_client: SyncClient) -> None:
    space: Any = enum.StrEnum("Space", {"MAIN": "default"}).MAIN  # type: ignore[attr-defined]
    as_json = sync_client.namespace(space, serializer=enum.StrEnum("Kind", ["JSON"]).JSON, attempts=Count.TWO)  # type: ignore[attr-defined]
    as_json.set(Key.USER, {Key.USER: Count.TWO})
    assert as_json.get("enum:user") == as_json.get(Key.USER) == {"enum:user": 2}
    assert as_json.get_many([Key.USER]) == {"enum:user": {"enum:user": 2}}
    assert sync_client.scan("enum:", limit=Count.TWO).keys == ["enum:user"]
    assert sync_client.near(staleness="1s", entries_max=Count.TWO).get(Key.USER) == b'{"enum:user":2}'
    sync_client.delete(Key.USER)
    assert Key.USER not in sync_client


async def test_int_enums_are_valid_amounts_and_huge_numbers_are_not() -> None:
    spaces = (
        NamespaceInfo("locks", type="exact"),
        NamespaceInfo("counters", type="counter"),
        NamespaceInfo("sets", type="set"),
    )
    async with LocalCluster(tls=False, namespaces=spaces, max_skew=0.02) as cluster:
        client = await cluster.client()
        assert await client.within("locks").incr("n", Count.TWO) == 2
        counter = client.counter("n")
        await counter.add(Count.TWO)
        assert await counter.value() == 2
        assert await client.set_("s").scan(Count.TWO) == (set(), None)
        for add in (client.within("locks").incr("n", 10**5000), counter.add(10**5000), counter.add(True)):
            with pytest.raises(InvalidValue, match="it has to be a whole number from"):
                await add
