"""Collects changes, so that the file gets all of them or none."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from quorumcache.client.outbox.keys import OutboxKeys
from quorumcache.client.outbox.revisions import Call
from quorumcache.client.outbox.tables import Tables
from quorumcache.driver.namespace.operations import Operations
from quorumcache.errors import Misuse

#: Other workers wait while a batch is stored.
BATCH_CHANGES_MAX: Final = 10_000


class OutboxBatch(OutboxKeys[None]):
    """The changes in the block of `Outbox.batch`. It has the outbox's methods for keys. Do not await its changes.

    Functions run, and bases are checked, at the end of the block, in their order. So `update` returns None here.
    Reads do not show the batch's changes.
    """

    def __init__(self, outbox: OutboxKeys[Any], operations: Operations) -> None:
        """Internal: use `Outbox.batch`."""
        super().__init__(operations, outbox._couriers, outbox._max_age_s, outbox._callers)
        self._outbox = outbox
        self._calls: list[Call] = []
        self._changes_count = 0
        self._has_ended = False

    def _read[T](self, work: Callable[[Tables], T], result_of: Callable[[T], Any], *, is_short: bool = True) -> Any:
        return self._outbox._read(work, result_of, is_short=is_short)

    def _store(self, calls: Sequence[Call]) -> None:
        if self._has_ended:
            raise Misuse("this batch has ended, so the change was not stored: make it within the block")
        changes_count = self._changes_count + sum(len(call.changes) for call in calls)
        if changes_count > BATCH_CHANGES_MAX:
            raise Misuse(f"a batch takes at most {BATCH_CHANGES_MAX} changes: split it")
        self._changes_count = changes_count
        self._calls += calls


@contextmanager
def collecting(outbox: OutboxKeys[Any], operations: Operations) -> Iterator[tuple[OutboxBatch, list[Call]]]:
    """Yield a batch that ends with the block, and the list that gets its calls."""
    batch = OutboxBatch(outbox, operations)
    try:
        yield batch, batch._calls
    finally:
        batch._has_ended = True
