"""Tracks the entries of shards that a node has left. Their rows stay while joining nodes may ask for them.

The rows stay in the usual tables and totals, so nothing is copied. At its next start, the node drops the entries that
it does not serve.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import islice

from quorumcache.core.config import Configuration
from quorumcache.core.model import header_slot
from quorumcache.core.node.store.held import Held
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.proofs.certificate import Batch


class DepartedEntries:
    """The entries of shards that the node left in a *move*, which is a change of epoch.

    `latest` has the entries of the last move, and `before` those of earlier moves. `batches` counts them by batch.
    """

    def __init__(self) -> None:
        self.latest: dict[Held, None] = {}
        self.before: dict[Held, None] = {}
        self.batches: dict[Batch, int] = {}

    def move(self, journal: Journal, left: Iterable[Held]) -> None:
        """Keep the rows of the entries in `left`, by removing their deletions from `journal`."""
        self.before.update(self.latest)
        self.latest = {}
        for held in left:
            slot = header_slot(held.header)
            if held.row and journal.entries.get(slot) is held:
                del journal.entries[slot]
                self.latest[held] = None
                self.batches[held.batch] = self.batches.get(held.batch, 0) + 1

    def served_again(self, configuration: Configuration, key: bytes) -> list[Held]:
        """Return the entries of earlier moves whose shards the node serves again.

        Their rows have to be deleted, because the node may store newer entries in the same slots.
        """
        info = configuration.node_by_key(key)
        return [
            held
            for held in self.before
            if info is not None and info.index in configuration.group_of(header_slot(held.header)).members
        ]

    def first(self, count: int, *, latest: bool) -> list[Held]:
        """Return at most `count` entries, the oldest first. Include those of the last move only with `latest`."""
        found = list(islice(self.before, count))
        if latest:
            found += islice(self.latest, count - len(found))
        return found

    def free_after(self, gone: Iterable[Held]) -> list[Batch]:
        """Return the batches that no entry uses once the entries in `gone` are deleted."""
        counts = Counter(held.batch for held in gone)
        return [b for b, count in counts.items() if count == self.batches[b] and not b.held_count]

    def forget(self, gone: Iterable[Held]) -> None:
        """Forget entries whose rows were deleted."""
        for held in gone:
            self.before.pop(held, None)
            self.latest.pop(held, None)
            batch = held.batch
            self.batches[batch] -= 1
            if not self.batches[batch]:
                del self.batches[batch]
                if not batch.held_count:
                    batch.row = 0
