"""The result of `cache.lock` in Django. It has the methods of redis-py's lock, which django-redis returns."""

from __future__ import annotations

import threading
from types import SimpleNamespace, TracebackType
from typing import Final, Self

from quorumcache.client.sync.handles import SyncLock
from quorumcache.driver.exact.locks import LockBusy
from quorumcache.driver.values.arguments import seconds_of
from quorumcache.errors import LockLost, Misuse
from quorumcache.frameworks.entries import Entries

#: A lock without a timeout is renewed while its process lives, and ends this long after that.
RENEWED_LOCK_S: Final = 30.0


class CacheLock:
    """A lock among all processes. Its errors are never ignored, because the work would then run unprotected."""

    def __init__(
        self,
        entries: Entries,
        key: bytes,
        timeout: float | None,
        blocking_timeout: float | None,
        *,
        blocking: bool,
        thread_local: bool,
    ) -> None:
        """Raises Misuse if the cluster has no exact namespace."""
        self._entries = entries
        self._client, self._name = entries.place_of_lock(key)
        self._is_renewed = not timeout
        # The holder can rely on a lock only for its time minus this.
        self._skew_s = 2 * self._client.configuration.max_skew_us / 1e6
        self._ttl_s = seconds_of(timeout or RENEWED_LOCK_S, "timeout") + self._skew_s
        self._blocking, self._blocking_timeout = blocking, blocking_timeout
        self._local = threading.local() if thread_local else SimpleNamespace()

    def acquire(
        self, sleep: float | None = None, blocking: bool | None = None, blocking_timeout: float | None = None
    ) -> bool:
        """Take the lock, and return True. Return False if others hold it for the whole wait.

        `sleep` is ignored: the pauses grow from 5 ms to 0.5 s.
        """
        self._entries.check_nodes()
        wait = self._blocking_timeout if blocking_timeout is None else blocking_timeout
        if not (self._blocking if blocking is None else blocking):
            wait = 0
        lock = self._client.lock(self._name, self._ttl_s, wait=wait, renew=self._is_renewed)
        try:
            lock.acquire()
        except LockBusy:
            return False
        self._local.lock = lock
        return True

    def release(self) -> None:
        """Give the lock up. Raises LockLost if its time was over."""
        lock, self._local.lock = self._taken(), None
        if not lock.release():
            raise LockLost("the lock ended before its release, so others may have held it: give it a longer timeout")

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Hold the lock for longer, or with `replace_ttl` for `additional_time` from now on. Raises LockLost."""
        lock = self._taken()
        return bool(lock.extend(additional_time + self._skew_s + (0 if replace_ttl else lock.left)))

    def reacquire(self) -> bool:
        """Hold the lock for its whole timeout again. Raises LockLost."""
        return bool(self._taken().extend())

    def locked(self) -> bool:
        """Return whether anybody holds the lock."""
        return self._client.exists(self._name, strict=True)

    def owned(self) -> bool:
        """Return whether this object holds the lock."""
        return getattr(self._local, "lock", None) is not None and self._taken().left > 0

    def __enter__(self) -> Self:
        if not self.acquire():
            raise LockBusy("others hold the lock: try again, or give a longer blocking_timeout")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        lock, self._local.lock = self._taken(), None
        lock.__exit__(kind, value, trace)

    def _taken(self) -> SyncLock:
        lock: SyncLock | None = getattr(self._local, "lock", None)
        if lock is None:
            raise Misuse("this lock was not acquired, or another thread did that: see thread_local")
        return lock
