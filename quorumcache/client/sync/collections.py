"""The handles of `SyncClient`: the same operations, blocking."""

from __future__ import annotations

from typing import Any

from quorumcache.client.collections.counter import CounterHandle
from quorumcache.client.collections.handle import Handle, Name
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.sets import SetHandle
from quorumcache.client.collections.siblings import SiblingsHandle
from quorumcache.client.sync.wrappers import Run, blocking, documented_as


@documented_as(Handle)
class SyncHandle:
    def __init__(self, handle: Handle, run: Run) -> None:
        """Internal: use `SyncClient.counter`, `set_`, `map_` or `siblings`."""
        self._twin: Any = handle
        self._run = run

    def __repr__(self) -> str:
        return f"<Sync{repr(self._twin)[1:]}"

    exists = blocking(Handle.exists)
    delete = blocking(Handle.delete)
    ttl = blocking(Handle.ttl)
    expire = blocking(Handle.expire)


@documented_as(CounterHandle)
class SyncCounter(SyncHandle):
    add = blocking(CounterHandle.add)
    increment = add
    value = blocking(CounterHandle.value)
    snapshot = blocking(CounterHandle.snapshot)


@documented_as(SetHandle)
class SyncSet(SyncHandle):
    add = blocking(SetHandle.add)
    remove = blocking(SetHandle.remove)
    contains = blocking(SetHandle.contains)
    members = blocking(SetHandle.members)
    size = blocking(SetHandle.size)
    scan = blocking(SetHandle.scan)
    snapshot = blocking(SetHandle.snapshot)

    def __contains__(self, element: Name) -> bool:
        return self.contains(element)


@documented_as(MapHandle)
class SyncMap(SyncHandle):
    get = blocking(MapHandle.get)
    get_many = blocking(MapHandle.get_many)
    contains = blocking(MapHandle.contains)
    items = blocking(MapHandle.items)
    names = blocking(MapHandle.names)
    size = blocking(MapHandle.size)
    scan = blocking(MapHandle.scan)
    set = blocking(MapHandle.set)
    set_many = blocking(MapHandle.set_many)
    remove = blocking(MapHandle.remove)
    snapshot = blocking(MapHandle.snapshot)

    def __contains__(self, name: Name) -> bool:
        return self.contains(name)


@documented_as(SiblingsHandle)
class SyncSiblings(SyncHandle):
    read = blocking(SiblingsHandle.read)
    values = blocking(SiblingsHandle.values)
    write = blocking(SiblingsHandle.write)
    resolve = blocking(
        SiblingsHandle.resolve, "`merge` runs in the client's own thread, so it must not call the client."
    )
    snapshot = blocking(SiblingsHandle.snapshot)
