"""The fields that a client found in its last reads of large or busy keys (§6, read by difference).

They are *hints*: they save their transfer in the next read, and prove nothing. difference.py uses them.
"""

from collections.abc import Collection
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import STAMP_AT, digest_of
from quorumcache.core.types.base import FieldEntry
from quorumcache.core.types.checkpoints import is_checkpoint
from quorumcache.core.types.digests import slot_in

#: The client remembers at most so many keys and bytes. It forgets the key that it has not read for the longest time.
KEYS_MAX: Final = 1024
BYTES_MAX: Final = 32 << 20
#: The memory of a hint without its header and value.
_HINT_BYTES: Final = 500
#: A difference pays if the unchanged fields have this many bytes, and that many for each changed field. Every node
#: sends a changed field with its certificate, and the client verifies that.
KEPT_BYTES_MIN: Final = 16 << 10
KEPT_BYTES_EACH_MIN: Final = 4 << 10
#: If nodes differ, the fast round is wasted. A difference then pays with this many times fewer bytes.
_BUSY_FACTOR: Final = 8
#: After a read in which a difference would have paid, so many reads begin with the difference.
_CREDIT: Final = 3


class Hint:
    """A field without its certificate."""

    __slots__ = ("digest", "header", "salted", "slot", "stamp")

    def __init__(self, header: bytes, salted: bytes) -> None:
        self.header = header
        self.salted = salted
        self.digest = digest_of(header)
        self.slot = slot_in(header)
        self.stamp = header[STAMP_AT]


class _LastRead:
    __slots__ = ("fields", "size_bytes")

    def __init__(self, fields: dict[bytes, Hint | bytes], size_bytes: int) -> None:
        #: Header -> its hint. Until a read needs that, only the salted value, which saves a hash.
        self.fields = fields
        self.size_bytes = size_bytes


class LastReads:
    """The last reads of one epoch, by the slot of the key's base."""

    def __init__(self) -> None:
        self._reads: dict[bytes, _LastRead] = {}
        self._size_bytes = 0
        self._was_large = False
        #: A key -> how many more of its reads skip the fast round.
        self.credits: dict[bytes, int] = {}

    def may_be_large(self, slot: bytes) -> bool:
        """Return whether to expect a large key. An unknown key is expected to be like the last one that was read."""
        return self._was_large or slot in self._reads

    def hints_of(self, slot: bytes) -> list[Hint]:
        """Return the remembered fields of a key."""
        if (last := self._reads.get(slot)) is None:
            return []
        hints = [Hint(raw, each) if isinstance(each, bytes) else each for raw, each in last.fields.items()]
        last.fields = {hint.header: hint for hint in hints}
        return hints

    def note(self, slot: bytes, fields: Collection[FieldEntry], *, have_differed: bool = False) -> None:
        """Remember all `fields` of a key, if it is large enough. `have_differed`: no q nodes had the same fields."""
        factor = _BUSY_FACTOR if have_differed else 1
        size_bytes = sum([len(raw) + len(salted) for raw, salted in fields])
        self._was_large = size_bytes >= KEPT_BYTES_MIN
        last = self._reads.get(slot)
        credit = self.credits.get(slot, 0) - 1
        if last is None and size_bytes * factor < KEPT_BYTES_MIN:
            return
        self.forget(slot)
        if len(fields) > m.DIFFERENCE_KNOWN_MAX:
            return
        before = {} if last is None else last.fields
        # A dead field without a salt is the reader's own tombstone, which no node has. Nor can a checkpoint be a hint,
        # because the reader may have to pass it on.
        usable = {raw: before.get(raw, salted) for raw, salted in fields if salted and not is_checkpoint(raw)}
        # After a first read, expect no change only if a wrong guess costs little, because the fields are large.
        expected = usable if last is None and size_bytes >= KEPT_BYTES_EACH_MIN * len(fields) else before
        changed = [len(raw) + len(salted) for raw, salted in fields if raw not in expected]
        if (size_bytes - sum(changed)) * factor >= max(KEPT_BYTES_MIN, KEPT_BYTES_EACH_MIN * len(changed)):
            credit = _CREDIT
        elif 2 * len(changed) > len(fields) and 2 * sum(changed) > size_bytes:
            credit = 0  # Most of the key changes between two reads.
        self._add(slot, _LastRead(usable, size_bytes + _HINT_BYTES * len(fields)), credit)

    def forget(self, slot: bytes) -> None:
        """Forget a key, so that its next read begins with the fast round."""
        if (last := self._reads.pop(slot, None)) is not None:
            self._size_bytes -= last.size_bytes
            self.credits.pop(slot, None)

    def _add(self, slot: bytes, last: _LastRead, credit: int) -> None:
        self._reads[slot] = last
        self._size_bytes += last.size_bytes
        if credit > 0:
            self.credits[slot] = credit
        while len(self._reads) > KEYS_MAX or self._size_bytes > BYTES_MAX:
            self.forget(next(iter(self._reads)))
