"""Finds the record that an object was copied from.

A copy holds the very texts and numbers of its original, even if it is deep. Equal ones alone are no sign of a copy:
two jobs may well pass through the same states.
"""

from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from enum import Enum
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from quorumcache.driver.values.arguments import Key
from quorumcache.driver.values.sameness import SCALARS, Place, parts_of

#: With how many records one copy is compared. This keeps the cost linear.
CANDIDATES_MAX: Final = 16
_ABSENT: Final = object()
#: Python has one object for each of these. Its releases differ in the upper end.
_SHARED_INTEGERS: Final = range(-5, 1025)


class ReadRecord(NamedTuple):
    """An object that a transaction has read. It has the known `fields`, and the `unknown` ones as JSON."""

    key: Key
    slot: bytes
    place: Place
    fields: Mapping[Any, Any]
    unknown: bytes


class Originals:
    """The records that a transaction has read. As candidates, those with rare fields go first, then early ones."""

    def __init__(self, records: list[ReadRecord], literals: Container[Any]) -> None:
        self._literals = literals
        self._fields_at = {(record.slot, record.place): record.fields for record in records}
        self._holders: defaultdict[tuple[Any, int], list[ReadRecord]] = defaultdict(list)
        for record in records:
            for name, content in record.fields.items():
                self._holders[name, _identity(content)].append(record)

    def of(self, copy: Any, slot: bytes, place: Place) -> Iterator[ReadRecord]:
        """Yield the records of other places that gave `copy` more fields than the record that it replaces.

        A field that could be from both counts for neither. Within one value, no call can declare a new record. So
        there, half of the fields have to be from the original, and one of them for certain.
        """
        fields = parts_of(copy) or {}
        replaced = self._fields_at.get((slot, place), {})
        arrived = fields.keys() - _taken(fields, replaced)
        kept = {name for name in fields if name not in arrived or fields[name] == replaced.get(name, _ABSENT)}
        holders = sorted((self._holders[name, _identity(fields[name])] for name in fields if name in arrived), key=len)
        for other in islice(chain.from_iterable(holders), CANDIDATES_MAX):
            taken = _taken(fields, other.fields)
            if (other.slot, other.place) == (slot, place) or len(taken & arrived) <= len(kept - taken):
                continue
            is_certain = any(self._is_unique(fields[name], other.fields[name]) for name in taken & arrived)
            if other.slot != slot or (is_certain and 2 * len(taken) >= len(fields)):
                yield other

    def _is_unique(self, content: Any, original: Any) -> bool:
        """Return whether `content` is `original` itself, and no object that Python or the type shares among records."""
        if content is not original or content is None or isinstance(content, bool | Enum):
            return False
        if isinstance(content, int):
            return content not in _SHARED_INTEGERS and content not in self._literals
        if isinstance(content, str | bytes):
            return len(content) > 1 and content not in self._literals
        return bool(content != ())


def _taken(fields: Mapping[Any, Any], source: Mapping[Any, Any]) -> set[Any]:
    """Return the names of the `fields` that may have been copied from `source`."""
    pairs = ((name, content, source.get(name, _ABSENT)) for name, content in fields.items())
    return {name for name, one, other in pairs if one is other or (type(one) not in SCALARS and one == other)}


def _identity(content: Any) -> int:
    return id(content) if type(content) in SCALARS else 0
