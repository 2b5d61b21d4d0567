"""Finds the record that an object was copied from.

A copy holds the very objects that its original has in the unchanged fields. Equal content alone is no sign of a copy:
two jobs may well pass through the same states.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from quorumcache.driver.values.arguments import Key
from quorumcache.driver.values.sameness import Place, parts_of

#: Many records can hold one object, such as None. Only so many become candidates, which keeps the cost linear.
HOLDERS_MAX: Final = 64
_ABSENT: Final = object()


class ReadRecord(NamedTuple):
    """An object that a transaction has read. It has the known `fields`, and the `unknown` ones as JSON."""

    key: Key
    slot: bytes
    place: Place
    fields: Mapping[Any, Any]
    unknown: bytes


class Originals:
    """The records that a transaction has read. If too many hold one object, the earlier ones count."""

    def __init__(self, records: list[ReadRecord]) -> None:
        self._fields_at = {(record.slot, record.place): record.fields for record in records}
        self._holders: defaultdict[tuple[Any, int], list[ReadRecord]] = defaultdict(list)
        for record in records:
            for name, content in record.fields.items():
                self._holders[name, id(content)].append(record)

    def of(self, copy: Any, slot: bytes, place: Place) -> Iterator[ReadRecord]:
        """Yield the records of other slots that gave `copy` half its fields, and more than the record that it replaces.

        A field counts for neither if both have its very object.
        """
        fields, replaced = parts_of(copy) or {}, self._fields_at.get((slot, place), {})
        arrived = {name for name, content in fields.items() if content is not replaced.get(name, _ABSENT)}
        kept = {name for name in fields if name not in arrived or fields[name] == replaced.get(name, _ABSENT)}
        holders = (each for name in arrived for each in self._holders[name, id(fields[name])][:HOLDERS_MAX])
        for other in {id(each): each for each in holders if each.slot != slot}.values():
            shared = {name for name, content in other.fields.items() if content is fields.get(name, _ABSENT)}
            if 2 * len(shared) >= len(fields) and len(shared & arrived) > len(kept - shared):
                yield other
