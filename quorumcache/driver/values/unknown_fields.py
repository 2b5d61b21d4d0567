"""Finds the fields of stored JSON that a program's type lacks, so that its change of the value can keep them.

The functions compare three forms of a value: `stored`, `known` (as the type would write it), and `new`.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from quorumcache.errors import InvalidValue

#: The most reads of one value that look for the former names of its fields.
PROBES_MAX: Final = 200
#: No field that a type reads has this content.
_PROBE: Final[dict[str, Any]] = {"\0": []}
#: Fractions stay text, because a float would round them.
_parse: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
#: Pydantic also reads and writes NaN and Infinity, which are no JSON.
_parse_slowly: Final = json.JSONDecoder(parse_float=msgspec.Raw, parse_constant=msgspec.Raw).decode
#: Returns a part of a tree as JSON, in which equal parts have the same text.
sorted_json_of: Final = msgspec.json.Encoder(order="sorted").encode
#: By its id: an object of the new value, and the fields that it has to get.
Found = dict[int, tuple[dict[str, Any], dict[str, Any]]]


class Extra(NamedTuple):
    """A name that the object `stored` has, and its form `known` lacks."""

    stored: dict[str, Any]
    known: dict[str, Any]
    name: str


def tree_of(data: bytes) -> dict[str, Any]:
    """Return JSON as plain objects, inside a dict so that the whole value can be replaced."""
    try:
        return {"": _parse(data)}
    except msgspec.DecodeError:
        return {"": _parse_slowly(data.decode())}


def json_of(tree: dict[str, Any]) -> bytes:
    """Undo `tree_of`."""
    return msgspec.json.encode(tree[""])


def would_erase() -> InvalidValue:
    """Return the error for a change whose result has no certain place for an unknown field."""
    return InvalidValue(
        "nothing was written, because the change would erase fields that this program's type lacks: let the release "
        "that knows them make it, or replace the value with a plain set or write. In a transaction, delete the key "
        "and set a new object"
    )


def extras_in(stored: Any, known: Any, *, only_incomplete: bool) -> list[Extra]:
    """Return the names that only `stored` has, at any depth. An incomplete object also lacks a name of `known`."""
    extras = []
    left = [(stored, known)]
    while left:
        part, other = left.pop()
        if type(part) is dict and type(other) is dict:
            if only_incomplete and other.items() <= part.items():
                continue
            for name, content in part.items():
                if name in other:
                    if content != other[name]:
                        left.append((content, other[name]))
                elif not (only_incomplete and other.keys() <= part.keys()):
                    extras.append(Extra(part, other, name))
        elif type(part) is list and type(other) is list:
            left += _changed_items(part, other)
    return extras


def _changed_items(stored: list[Any], known: list[Any]) -> list[tuple[Any, Any]]:
    pairs = [pair for pair in zip(stored, known, strict=False) if pair[0] != pair[1]]
    # A set has any order, so its items may all be there.
    is_reordered = bool(pairs) and pairs[0][0] in known and _texts_of(stored) == _texts_of(known)
    return [] if is_reordered else pairs


def _texts_of(items: list[Any]) -> set[bytes]:
    return set(map(sorted_json_of, items))


def drop_former_names(extras: Sequence[Extra], is_ignored: Callable[[], bool]) -> None:
    """Remove those `extras` from their objects that the type does read, such as the former name of a field.

    This spoils their contents for a moment. `is_ignored()` returns whether the type still reads the same value.
    """
    by_field: dict[tuple[str, ...], list[Extra]] = {}
    for extra in extras:
        by_field.setdefault((extra.name, *extra.known), []).append(extra)
    former: list[Extra] = []
    left = [list(by_field.values())] if extras else []
    for _ in range(PROBES_MAX):
        if not left:
            for stored, _, name in former:
                del stored[name]
            return
        fields = left.pop()
        contents = [(stored, name, stored[name]) for field in fields for stored, _, name in field]
        for stored, name, _ in contents:
            stored[name] = _PROBE
        is_read = not is_ignored()
        for stored, name, content in contents:
            stored[name] = content
        if is_read and len(fields) == 1:
            former += fields[0]
        elif is_read:
            left += fields[::2], fields[1::2]
    raise would_erase()


def unknown_fields(
    stored: dict[str, Any], known: dict[str, Any], new: dict[str, Any], found: Found, *, is_only_source: bool
) -> None:
    """Add the parts of `stored` that `new` has to get to `found`.

    A part that the change removes takes its fields with it. Raises InvalidValue if the part may have moved instead, or
    if `found` has another content for its place.
    """
    arrivals: set[bytes] | None = None
    kept = {}
    for name, part in stored.items():
        if name not in known:
            if name not in new:
                kept[name] = part
            continue
        if part == (before := known[name]):
            continue
        if (after := new.get(name)) != before:
            if not _has_more(part, before):
                continue
            if arrivals is None and new.keys() != {name}:
                arrivals = _texts_of([each for other, each in new.items() if each != known.get(other)])
            if arrivals and sorted_json_of(before) in arrivals:
                raise would_erase()
        if type(part) is dict and type(before) is dict and type(after) is dict:
            if is_only_source and before.items() <= part.items() and before.keys() <= after.keys():
                kept[name] = part | after  # The same result, in a fraction of the time.
            else:
                unknown_fields(part, before, after, found, is_only_source=is_only_source)
        elif type(after) is list and type(part) is list and after[: len(before)] == before:
            if _has_more(part, before):
                kept[name] = part + after[len(before) :]
        elif after != before and (after or not new.keys() <= known.keys()):
            raise would_erase()
    if id(new) in found:  # Another source has fields for this object too.
        _, earlier = found[id(new)]
        if any(earlier.setdefault(name, part) != part for name, part in kept.items()):
            raise would_erase()
    elif kept:
        found[id(new)] = new, kept


def _has_more(stored: Any, known: Any) -> bool:
    if type(stored) is dict and type(known) is dict:
        return not stored.keys() <= known.keys() or any(_has_more(part, known[name]) for name, part in stored.items())
    if type(stored) is list and type(known) is list:
        return len(stored) > len(known) or any(_has_more(*pair) for pair in _changed_items(stored, known))
    return False
