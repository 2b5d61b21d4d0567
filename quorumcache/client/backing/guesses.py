"""Corrects the versions that write-behind took from this machine's clock, before its client had connected."""

from quorumcache.client.backing.order import AHEAD_KEYS_MAX, VersionClock
from quorumcache.client.backing.queued_write import QueuedWrite
from quorumcache.client.client import Client
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime.clock import now_us


class Guesses:
    """The guessed versions of one process."""

    def __init__(self, client: Client, versions: VersionClock) -> None:
        self._operations = operations_of(client)
        self._versions = versions
        #: The writes that wait with a guess -> the monotonic time of their call, and the version of their row then.
        self._waiting: dict[QueuedWrite, tuple[int, int]] = {}
        #: The versions above the cluster's time that this process may have saved.
        self._own: set[int] = set()

    def note(self, write: QueuedWrite, called_us: int, saved_version: int) -> None:
        """Note that `write` has entered the queue with a guess."""
        self._waiting[write] = called_us, saved_version
        self.note_own(write.queued.version)

    def note_own(self, version: int) -> None:
        """Note a version of this process that says nothing about the time. Its later writes have to replace it."""
        if len(self._own) <= AHEAD_KEYS_MAX:
            self._own.add(version)

    def forget(self, write: QueuedWrite) -> None:
        """Note that `write` has left the queue."""
        self._waiting.pop(write, None)

    def correct(self) -> None:
        """If the client has connected, give each waiting write the cluster's time of its call."""
        operations = self._operations
        if not (self._waiting and operations.engine.is_open):
            return
        waiting, self._waiting = self._waiting, {}
        if len(self._own) > AHEAD_KEYS_MAX:
            return  # A lowered version could lose against an earlier write of this process.
        offset_us = operations.cluster_us() - now_us()
        latest: dict[bytes, int] = {}
        for write, (called_us, saved_version) in waiting.items():
            key = write.queued.key
            version = latest[key] = max(called_us + offset_us, saved_version + 1, latest.get(key, 0) + 1)
            write.queued = write.queued._replace(version=version)
            self._versions.note(key, version)

    def is_ahead(self, version: int) -> bool:
        """Return whether no correct clock has reached `version` yet. Such a version proves no order."""
        operations = self._operations
        is_known = operations.engine.is_open
        return is_known and version > operations.cluster_us() + 2 * operations.configuration.max_skew_us

    def is_unordered(self, version: int) -> bool:
        """Return whether a row with this later `version` may be older than a waiting write."""
        return version in self._own or self.is_ahead(version)
