"""A cache backend for Django.

CACHES = {"default": {"BACKEND": "quorumcache.frameworks.django.QuorumCache", "LOCATION": "mycluster"}}
"""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Coroutine, Iterable, Mapping
from typing import Any, Final, NoReturn

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation

from quorumcache.driver.values.arguments import seconds_of
from quorumcache.errors import Misuse
from quorumcache.frameworks.backend import Backend
from quorumcache.frameworks.entries import key_of, value_of

#: All keys begin with this, so that `clear` leaves the other keys of the namespace alone.
DJANGO_PREFIX: Final = "django:"
#: Django's options for backends that evict by themselves. Here the nodes do that.
_IGNORED: Final = ("MAX_ENTRIES", "CULL_FREQUENCY")
_MISSING: Final = object()


class QuorumCache(Backend, BaseCache):  # type: ignore[misc]
    """The methods are those of Django's `BaseCache`. docs/python/frameworks.md has the options."""

    def __init__(self, location: Any, params: Mapping[str, Any]) -> None:
        BaseCache.__init__(self, params)
        options = {name.lower(): value for name, value in params.get("OPTIONS", {}).items() if name not in _IGNORED}
        try:
            self._configure({"cluster": location or None} | options)
        except Misuse as fault:
            raise ImproperlyConfigured(f"CACHES: {fault}") from None

    # --- reading ---

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return value_of(self._entries.client.get(self._key(key, version)), self.serializer.loads, default)

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        entries = self._entries
        return value_of(
            await entries.wait_for(entries.twin.get(self._key(key, version))), self.serializer.loads, default
        )

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = self._keys(keys, version)
        return self._values(names, self._entries.client.get_many(names))

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = self._keys(keys, version)
        return self._values(names, await self._entries.wait_for(self._entries.twin.get_many(names)))

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._entries.client.exists(self._key(key, version))

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await self._entries.wait_for(self._entries.twin.exists(self._key(key, version)))

    def get_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        """The result of a function is not stored if somebody sets or deletes the key while the function runs."""
        ttl = self._ttl(timeout)
        if not callable(default) or ttl <= 0:
            return super().get_or_set(key, default, timeout, version)
        client, name = self._entries.client, self._key(key, version)
        data = client.get(name)
        if (value := value_of(data, self.serializer.loads, _MISSING)) is not _MISSING:
            return value
        if data is not None:
            client.delete(name)  # It cannot be read.
        loaded = self._entries.get_or_set(name, lambda: self.serializer.dumps(default()), ttl)
        return self.serializer.loads(client.get(name, loaded))

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """See `get_or_set`. The function may be async."""
        ttl = self._ttl(timeout)
        if not callable(default):
            return await super().aget_or_set(key, default, timeout, version)
        entries, name, loop = self._entries, self._key(key, version), asyncio.get_running_loop()
        data = await entries.wait_for(entries.twin.get(name))
        if (value := value_of(data, self.serializer.loads, _MISSING)) is not _MISSING:
            return value

        async def load() -> bytes:
            value = default()
            return await self._adumps(await value if inspect.isawaitable(value) else value)

        async def store() -> Any:
            if data is not None:
                await entries.twin.delete(name)  # It cannot be read.
            loaded = await entries.aget_or_set(
                name, lambda: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(load(), loop)), ttl
            )
            return await entries.twin.get(name, loaded)

        return self.serializer.loads(await (entries.wait_for(store()) if ttl > 0 else load()))

    # --- writing ---

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self._entries.set(self._key(key, version), self.serializer.dumps(value), self._ttl(timeout))

    async def aset(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        await self.aset_many({key: value}, timeout, version)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        names = self._keys(data, version)
        items = {name: self.serializer.dumps(data[key]) for name, key in names.items()}
        return [names[name] for name in self._entries.run(self._entries.set_many(items, self._ttl(timeout)))]

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        names = self._keys(data, version)
        items = {name: await self._adumps(data[key]) for name, key in names.items()}
        return [names[name] for name in await self._entries.wait_for(self._entries.set_many(items, self._ttl(timeout)))]

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, data = self._key(key, version), self.serializer.dumps(value)
        return self._entries.run(self._entries.add(name, data, self._ttl(timeout)))

    async def aadd(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, data = self._key(key, version), await self._adumps(value)
        return await self._entries.wait_for(self._entries.add(name, data, self._ttl(timeout)))

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self._entries.run(self._entries.touch(self._key(key, version), self._ttl(timeout)))

    async def atouch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return await self._entries.wait_for(self._entries.touch(self._key(key, version), self._ttl(timeout)))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return self._entries.run(self._incr(key, delta, version))

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return await self._entries.wait_for(self._incr(key, delta, version))

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._entries.run(self._entries.delete(self._key(key, version)))

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        return await self._entries.wait_for(self._entries.delete(self._key(key, version)))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._entries.client.delete_many(self._keys(keys, version))

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await self._entries.wait_for(self._entries.twin.delete_many(self._keys(keys, version)))

    def clear(self) -> None:
        """Delete the keys with this cache's KEY_PREFIX. With a KEY_FUNCTION, delete all of Django's keys."""
        self._entries.run(self._entries.clear(self._prefix))

    async def aclear(self) -> None:
        await self._entries.wait_for(self._entries.clear(self._prefix))

    # --- internals ---

    @property
    def _prefix(self) -> bytes:
        return key_of(DJANGO_PREFIX + (f"{self.key_prefix}:" if self.key_func is default_key_func else ""))

    def _key(self, key: Any, version: int | None) -> bytes:
        return key_of(DJANGO_PREFIX + self.make_and_validate_key(key, version=version))

    def _keys(self, keys: Iterable[Any], version: int | None) -> dict[Any, Any]:
        """Return each of Django's `keys` by its key in the cluster."""
        return {self._key(key, version): key for key in keys}

    def _values(self, names: Mapping[Any, Any], found: Mapping[Any, bytes]) -> dict[Any, Any]:
        values = ((names[name], value_of(data, self.serializer.loads, _MISSING)) for name, data in found.items())
        return {key: value for key, value in values if value is not _MISSING}

    def _ttl(self, timeout: Any) -> float:
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if timeout is None:
            return math.inf
        return (
            0.0 if isinstance(timeout, (int, float)) and timeout < 0 else seconds_of(timeout, "timeout", or_zero=True)
        )

    async def _adumps(self, value: Any) -> bytes:
        try:
            return self.serializer.dumps(value)
        except SynchronousOnlyOperation:  # Pickling a QuerySet runs its query.
            return await sync_to_async(self.serializer.dumps)(value)

    def _incr(self, key: Any, delta: Any, version: int | None) -> Coroutine[Any, Any, Any]:
        def missing() -> NoReturn:
            raise ValueError(f"Key '{key}' not found")

        return self._add_to(self._key(key, version), delta, math.inf, missing)
