"""Tracks the entries of shards that a node has left. Their rows stay while joining nodes may ask for them.

The rows stay in the usual tables and totals, so nothing is copied. At its next start, the node drops the entries that
it does not serve. If it serves a shard again while such rows are left, a *limit* tells them from the shard's new rows.
"""

from collections import Counter
from collections.abc import Iterable

from quorumcache.core.config import Configuration
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.proofs.batch import Batch


class DepartedEntries:
    """The entries of shards that the node left in a *move*, which is a change of epoch.

    `batches` counts them by batch. `limits` has the stored limit of each shard: its rows with lower numbers are void.
    """

    def __init__(self) -> None:
        self.batches: dict[Batch, int] = {}
        self.limits: dict[int, int] = {}
        # The entries of the last move, and those of earlier moves. A key's fields come after its base, and entries are
        # deleted from the end. So a stored field always has its base.
        self._latest: list[StoredEntry] = []
        self._before: list[StoredEntry] = []
        self._shards: set[int] = set()

    def take(self, journal: Journal) -> None:
        """Take the entries in `journal.left`."""
        batches = self.batches
        for number, entries in journal.left.items():
            self._shards.add(number)
            self._latest += entries
            for held in entries:
                batches[held.batch] = batches.get(held.batch, 0) + 1
        journal.left.clear()

    def move(self, configuration: Configuration, key: bytes, next_row: int) -> dict[int, int]:
        """Begin the move of the node with `key` to `configuration`, and return the limits that have to be stored."""
        self._before += self._latest
        self._latest = []
        info = configuration.node_by_key(key)
        groups = configuration.shard_groups
        again = {number for number in self._shards if info is not None and info.index in groups[number].members}
        self._shards -= again
        return self.limits | dict.fromkeys(sorted(again), next_row)

    def next(self, count: int, *, latest: bool) -> list[StoredEntry]:
        """Return at most `count` entries to delete. The last move's come last, and only with `latest`."""
        entries = self._before or (self._latest if latest else [])
        return entries[max(0, len(entries) - count) :]

    def limits_after(self, gone: list[StoredEntry]) -> dict[int, int]:
        """Return the limits that are still needed once the result of `next` is deleted."""
        return self.limits if len(gone) < len(self._before) else {}

    def free_after(self, gone: Iterable[StoredEntry]) -> list[Batch]:
        """Return the batches that no entry uses once the entries in `gone` are deleted."""
        counts = Counter(held.batch for held in gone)
        return [b for b, count in counts.items() if count == self.batches[b] and not b.stored_count]

    def forget(self, gone: list[StoredEntry]) -> None:
        """Forget the result of `next`, whose rows were deleted."""
        del (self._before or self._latest)[-len(gone) :]
        if not self._before and not self._latest:
            self._shards.clear()
        for held in gone:
            batch = held.batch
            self.batches[batch] -= 1
            if not self.batches[batch]:
                del self.batches[batch]
                if not batch.stored_count:
                    batch.row = 0
