"""Finds the record that an object was copied from.

A copy holds the very texts and numbers of its original, even if it is deep. Equal ones alone are no sign of a copy:
two jobs may well pass through the same states.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from quorumcache.driver.values.arguments import Key
from quorumcache.driver.values.sameness import SCALARS, Place, parts_of

#: With how many records one copy is compared. This keeps the cost linear.
CANDIDATES_MAX: Final = 16
_ABSENT: Final = object()


class ReadRecord(NamedTuple):
    """An object that a transaction has read. It has the known `fields`, and the `unknown` ones as JSON."""

    key: Key
    slot: bytes
    place: Place
    fields: Mapping[Any, Any]
    unknown: bytes


class Originals:
    """The records that a transaction has read. As candidates, those with rare fields go first, then early ones."""

    def __init__(self, records: list[ReadRecord]) -> None:
        self._fields_at = {(record.slot, record.place): record.fields for record in records}
        self._holders: defaultdict[tuple[Any, int], list[ReadRecord]] = defaultdict(list)
        for record in records:
            for name, content in record.fields.items():
                self._holders[name, _identity(content)].append(record)

    def of(self, copy: Any, slot: bytes, place: Place) -> Iterator[ReadRecord]:
        """Yield the records of other slots that gave `copy` more fields than the record that it replaces.

        A field that could be from both counts for neither.
        """
        fields = parts_of(copy) or {}
        replaced = self._fields_at.get((slot, place), {})
        arrived = fields.keys() - _taken(fields, replaced)
        kept = {name for name in fields if name not in arrived or fields[name] == replaced.get(name, _ABSENT)}
        holders = sorted((self._holders[name, _identity(fields[name])] for name in fields if name in arrived), key=len)
        for other in islice(chain.from_iterable(holders), CANDIDATES_MAX):
            if other.slot != slot:
                taken = _taken(fields, other.fields)
                if len(taken & arrived) > len(kept - taken):
                    yield other


def _taken(fields: Mapping[Any, Any], source: Mapping[Any, Any]) -> set[Any]:
    """Return the names of the `fields` that may have been copied from `source`."""
    pairs = ((name, content, source.get(name, _ABSENT)) for name, content in fields.items())
    return {name for name, one, other in pairs if one is other or (type(one) not in SCALARS and one == other)}


def _identity(content: Any) -> int:
    return id(content) if type(content) in SCALARS else 0
