"""Finds the fields of stored JSON that a program's type lacks, so that its change of the value can keep them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from quorumcache.errors import InvalidValue


class Unknown(NamedTuple):
    """The new JSON keeps a field if `holder[name]` is `content`."""

    holder: dict[str, Any]
    name: str
    content: Any


def would_erase() -> InvalidValue:
    """Return the error for a change whose result has no certain place for an unknown field."""
    return InvalidValue(
        "nothing was written, because the change would erase fields that this program's type lacks: let the release "
        "that knows them make it, or replace the value with a plain set or write"
    )


def unknown_fields(stored: dict[str, Any], known: dict[str, Any], new: dict[str, Any]) -> Iterator[Unknown]:
    """Yield the parts of `stored` that `new` has to get. `known` is `stored` as the program's type would write it.

    A part that the change removes takes its fields with it. Raises InvalidValue if the part may have moved instead.
    """
    for name, part in stored.items():
        if name not in known:
            if name not in new:
                yield Unknown(new, name, part)
        elif _has_more(part, before := known[name]):
            after = new.get(name)
            if after != before and any(new[other] == before != known.get(other) for other in new):
                raise would_erase()
            if isinstance(part, dict) and isinstance(after, dict):
                yield from unknown_fields(part, before, after)
            elif isinstance(after, list) and after[: len(before)] == before:
                yield Unknown(new, name, part + after[len(before) :])
            elif after or new.keys() - known.keys():
                raise would_erase()


def _has_more(stored: Any, known: Any) -> bool:
    if isinstance(stored, dict) and isinstance(known, dict):
        return any(name not in known or _has_more(part, known[name]) for name, part in stored.items())
    if isinstance(stored, list) and isinstance(known, list):
        rest = [part for part, other in zip(stored, known, strict=False) if _has_more(part, other)]
        return len(stored) > len(known) or any(part not in known for part in rest)  # A set has any order.
    return False
