"""Compacts a large set or map in small steps, so that the node can answer requests in between.

Compaction uses a *checkpoint*: a summary of the members that were live at a past time. `CheckpointDraft` computes the
summary, and `Sweep` finds the entries that it makes unnecessary. The key may change between two steps.
node/handlers/fields/checkpoints.py has the rules (§6, checkpoints, rule 12).
"""

from collections.abc import Callable, Mapping
from typing import Final

from quorumcache.core.model import STAMP_AT, STAMP_BYTES, TIME_AT, header_slot
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.types.checkpoints import Checkpoint, items_of
from quorumcache.core.types.map import ITEM_BYTES, NamedFields

#: One piece looks at this many fields. A set or map with more is large.
PIECE_FIELDS: Final = 512
#: To drop a field takes as long as to look at this many.
_DROP_WORK: Final = 4


def take_piece[T](items: list[T]) -> list[T]:
    """Remove the last `PIECE_FIELDS` of `items`, and return them."""
    piece = items[-PIECE_FIELDS:]
    del items[-PIECE_FIELDS:]
    return piece


class CheckpointDraft:
    """Computes the same as `NamedFields.checkpoint_of`, from a key's `fields` and its `past` beside `before`.

    The order of the headers does not matter. So the owner passes each header that comes meanwhile to `add`.
    `as_read` returns a header as readers see it.
    """

    def __init__(
        self,
        kind: NamedFields,
        cut_us: int,
        fields: list[StoredEntry],
        past: list[bytes],
        before: Checkpoint | None,
        as_read: Callable[[bytes], bytes],
    ) -> None:
        self._kind = kind
        self._as_read = as_read
        self._cut_us = cut_us
        self._cut = cut_us.to_bytes(8)
        self._fields = fields
        self._past = past
        self._before = before
        #: The first byte of a tag -> slot -> the highest stamp up to the cut, and its item if the name was live.
        self._parts: list[dict[bytes, bytes]] = [{} for _ in range(256)]
        self._sorted = [b""] * 256
        self._unsorted: dict[int, None] = {}

    def add(self, raw: bytes) -> None:
        """Take the header of a field that is not void."""
        if raw[TIME_AT] <= self._cut:
            item, is_live = self._kind.item_of(self._as_read(raw), self._cut_us)
            part = self._parts[item[0]]
            slot = header_slot(raw)
            stamp = raw[STAMP_AT]
            if part.get(slot, b"") < stamp:
                part[slot] = stamp + item if is_live else stamp
                self._unsorted[item[0]] = None

    def step(self) -> bool:
        """Do one piece of the work. Return whether `result` is ready."""
        if self._fields:
            for stored in take_piece(self._fields):
                self.add(stored.header)
        elif self._past:
            for raw in take_piece(self._past):
                if self._before is None or not self._kind.is_void(self._before, raw):
                    self.add(raw)
        else:
            count = 0
            while self._unsorted and count < 4 * PIECE_FIELDS:
                number, _ = self._unsorted.popitem()
                self._sorted[number] = b"".join(sorted([each[STAMP_BYTES:] for each in self._parts[number].values()]))
                count += len(self._parts[number])
        return not (self._fields or self._past or self._unsorted)

    def result(self) -> Checkpoint:
        """Do the rest of the work at once, and return the checkpoint."""
        while not self.step():
            pass
        return Checkpoint.of(self._cut_us, b"".join(self._sorted))


class Sweep:
    """Finds the fields among `slots` that a key's checkpoint makes void. `slots` shrinks with each piece."""

    def __init__(self, kind: NamedFields, checkpoint: Checkpoint, slots: list[bytes]) -> None:
        self.slots = slots
        self._kind = kind
        self._checkpoint = checkpoint
        #: Most fields are listed, and a set of the checkpoint's items shows that faster than `is_void`.
        self._listed: set[bytes] = set()
        self._unread = bytes(checkpoint.body)

    def step(self, fields: Mapping[bytes, StoredEntry]) -> list[bytes]:
        """Do one piece of the work. Return the slots of the void ones that it has found in the key's `fields`."""
        kind = self._kind
        checkpoint = self._checkpoint
        if self._unread:
            end = 16 * PIECE_FIELDS * ITEM_BYTES
            self._listed.update(items_of(memoryview(self._unread)[:end], ITEM_BYTES))
            self._unread = self._unread[end:]
            return []
        void = list[bytes]()
        work = 0
        while self.slots and work < PIECE_FIELDS:
            work += 1
            stored = fields.get(slot := self.slots.pop())
            is_unlisted = stored is not None and kind.item_of(stored.header, checkpoint.cut_us)[0] not in self._listed
            if is_unlisted and kind.is_void(checkpoint, fields[slot].header):
                void.append(slot)
                work += _DROP_WORK
        return void
