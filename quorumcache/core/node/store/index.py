"""The keys of one shard, sorted so that a search for a prefix examines only the keys that match."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Container, Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import Final

#: The length of a namespace's name -> a function that returns a slot from its key on. Whole slots would sort by the
#: lengths of their keys first, which scatters a prefix.
_FROM_KEY: Final = [itemgetter(slice(3 + length, None)) for length in range(256)]


class SlotIndex:
    """A set of slots with empty fields. It takes 8 bytes for each, where a hash table takes up to 120."""

    __slots__ = ("_by_namespace",)

    def __init__(self, slots: Iterable[bytes] = ()) -> None:
        #: The first bytes of a slot, which name its namespace -> the sorted slots. No list is empty.
        self._by_namespace: dict[bytes, list[bytes]] = {}
        for slot in slots:
            self.add(slot)

    def __len__(self) -> int:
        return sum(map(len, self._by_namespace.values()))

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._by_namespace.values())

    def __contains__(self, slot: bytes) -> bool:
        slots = self._by_namespace.get(slot[: 1 + slot[0]]) if slot else None
        if slots is None:
            return False
        order = _FROM_KEY[slot[0]]
        return slots[bisect_right(slots, order(slot), key=order) - 1] == slot

    def add(self, slot: bytes) -> None:
        """Add a slot that the index lacks."""
        insort(self._by_namespace.setdefault(slot[: 1 + slot[0]], []), slot, key=_FROM_KEY[slot[0]])

    def remove(self, slot: bytes) -> None:
        """Remove a slot that the index has."""
        slots = self._by_namespace[head := slot[: 1 + slot[0]]]
        order = _FROM_KEY[slot[0]]
        del slots[slots.index(slot, bisect_left(slots, order(slot), key=order))]
        if not slots:
            del self._by_namespace[head]

    def in_namespaces(self, heads: Container[bytes]) -> list[bytes]:
        """Return the slots that begin with one of the namespaces `heads`."""
        return [*chain.from_iterable(slots for head, slots in self._by_namespace.items() if head in heads)]

    def starting_with(self, head: bytes, prefix: bytes) -> list[bytes]:
        """Return the slots that begin with the namespace `head`, and have `prefix` from their key on.

        The last two bytes of `prefix` may match the length of the field.
        """
        slots = self._by_namespace.get(head)
        if slots is None:
            return []
        first = bisect_left(slots, prefix, key=_FROM_KEY[head[0]])
        key_at = len(head) + 2
        if first == len(slots) or not slots[first].startswith(prefix, key_at):
            return []
        return slots[first : bisect_right(slots, prefix, first, key=itemgetter(slice(key_at, key_at + len(prefix))))]
