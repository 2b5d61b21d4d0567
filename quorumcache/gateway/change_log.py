"""The order in which the keys of a feed have changed. All callers share it, and each keeps only its position."""

from bisect import bisect_right
from collections.abc import Container, Iterator
from operator import itemgetter
from typing import Final

from quorumcache.driver.values.arguments import Key

#: The log keeps at least the last so many deletions.
DELETIONS_KEPT: Final = 4096


class ChangeLog:
    """Numbers the changes from 1, and remembers the last one of each key. `present` has the keys that exist."""

    def __init__(self, present: Container[Key]) -> None:
        self._present = present
        self._changes: list[tuple[int, Key]] = []
        self._latest: dict[Key, int] = {}
        self._length_max = 2 * DELETIONS_KEPT
        #: The number of the last change.
        self.end = 0
        #: The number of the last deletion that the log has dropped.
        self.forgotten = 0

    def add(self, key: Key) -> None:
        """Note that `key` has come, gone or changed."""
        self.end += 1
        self._latest[key] = self.end
        self._changes.append((self.end, key))
        if len(self._changes) > self._length_max:
            self._compact()

    def after(self, position: int) -> Iterator[tuple[int, Key]]:
        """Yield each key whose last change is after `position`, with that change's number. Do not `add` meanwhile."""
        for at in range(bisect_right(self._changes, position, key=itemgetter(0)), len(self._changes)):
            number, key = self._changes[at]
            if self._latest[key] == number:
                yield number, key

    def _compact(self) -> None:
        changes = list(self.after(0))
        deletions = [(number, key) for number, key in changes if key not in self._present]
        for number, key in deletions[:-DELETIONS_KEPT]:
            self.forgotten = number
            del self._latest[key]
        self._changes = [(number, key) for number, key in changes if key in self._latest]
        self._length_max = 2 * max(len(self._changes), DELETIONS_KEPT)
