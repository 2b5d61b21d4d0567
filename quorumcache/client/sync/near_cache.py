"""The near cache of a blocking client. It answers hits in the caller's thread."""

from __future__ import annotations

from typing import Any, TypeVar, overload

from quorumcache.client.near_cache import NearCache
from quorumcache.client.sync.wrappers import Run, blocking, documented_as
from quorumcache.client.values.keys import Key

T = TypeVar("T")


@documented_as(NearCache)
class SyncNearCache:
    def __init__(self, near: NearCache, run: Run) -> None:
        """Internal: use `SyncClient.near`."""
        self._twin = near
        self._run = run

    @property
    def counts(self) -> dict[str, int]:
        return self._twin.counts

    @overload
    def get(self, key: Key) -> Any | None: ...

    @overload
    def get(self, key: Key, default: T) -> Any | T: ...

    def get(self, key: Key, default: Any = None) -> Any:
        near = self._twin.peek(key)
        if near is not None:
            return self._twin.value_of(near, default)
        return self._run(self._twin.get(key, default))

    get_many = blocking(NearCache.get_many)
    set = blocking(NearCache.set)
    set_many = blocking(NearCache.set_many)
    delete = blocking(NearCache.delete)
    delete_many = blocking(NearCache.delete_many)
    close = blocking(NearCache.close)

    def forget(self, key: Key) -> None:
        async def forget() -> None:
            self._twin.forget(key)

        self._run(forget())

    def clear(self) -> None:
        async def clear() -> None:
            self._twin.clear()

        self._run(clear())
