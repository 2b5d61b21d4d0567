"""The part that the backends of all frameworks share: their options, serializer and client."""

from __future__ import annotations

import logging
import pickle
import time
from collections.abc import Callable, Mapping
from typing import Any

from quorumcache.driver.values.serializers import Serializer, serializer_of
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.frameworks.clients import check_options, entries_for
from quorumcache.frameworks.entries import Entries
from quorumcache.frameworks.outage import SLOW_CALL_S, NodesSilent

_log = logging.getLogger("quorumcache.frameworks")


class _Pickle:
    """Pickles values, and raises the errors of `pickle` itself, as the frameworks' own backends do."""

    def dumps(self, value: Any) -> bytes:
        return pickle.dumps(value, protocol=5)

    def loads(self, data: bytes) -> Any:
        return pickle.loads(data)


class _Guard:
    """The context of one call. If it hides an outage, the code after the block returns an empty cache's answer."""

    __slots__ = ("_backend", "_began_s", "_is_read")

    def __init__(self, backend: Backend, is_read: bool) -> None:
        self._backend, self._is_read = backend, is_read

    def __enter__(self) -> None:
        self._began_s = time.monotonic()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        backend = self._backend
        if isinstance(error, NodesSilent):
            return backend._ignores_outages or (self._is_read and backend._entries.outage.are_reads_missing)
        has_failed = isinstance(error, (Unavailable, OutcomeUnknown))
        if has_failed or (error is None and time.monotonic() > self._began_s + SLOW_CALL_S):
            backend._entries.doubt_nodes()
        if is_ignored := has_failed and backend._ignores_outages:
            _log.warning("a call of the cache failed, and the error is ignored: %s", error)
        return is_ignored


class Backend:
    """Reads no file before the first call, because frameworks also make backends in commands that use no cache."""

    def _configure(self, options: Mapping[str, Any]) -> None:
        """Raises Misuse for an unknown option or serializer."""
        self._client_options = dict(options)
        serializer = self._client_options.pop("serializer", "pickle")
        self._ignores_outages = bool(self._client_options.pop("ignore_exceptions", False))
        check_options(self._client_options)
        self.serializer: Serializer = _Pickle() if serializer == "pickle" else serializer_of(serializer)
        self._opened: Entries | None = None

    @property
    def _entries(self) -> Entries:
        if self._opened is None or self._opened.is_closed:
            self._opened = entries_for(self._client_options)
        return self._opened

    @property
    def _live(self) -> Entries:
        """The entries, for a call inside `_guard`. Raises NodesSilent."""
        entries = self._entries
        entries.check_nodes()
        return entries

    def _guard(self, *, is_read: bool = False) -> _Guard:
        return _Guard(self, is_read)

    async def _add_to(self, key: bytes, delta: Any, ttl: float, start: Callable[[], Any]) -> Any:
        """Add `delta` to the key's value, or else to `start()`, and return the sum. Only a new key gets `ttl`."""
        total = None

        def change(data: bytes | None) -> bytes:
            nonlocal total
            total = (start() if data is None else self.serializer.loads(data)) + delta
            return self.serializer.dumps(total)

        await self._entries.change(key, change, ttl)
        return total
