"""Lists the records of a typed value: those of its objects that have named fields, at any depth."""

from collections.abc import Iterator, Mapping
from typing import Any

from quorumcache.driver.values.sameness import Place, parts_of
from quorumcache.driver.values.unknown_fields import sorted_json_of


def records_in(value: Any, stored: Any, known: Any, place: Place = ()) -> Iterator[tuple[Place, bytes]]:
    """Yield the place of each record in the JSON `stored`, and its unknown fields as JSON. These may be empty.

    The type reads `stored` as `value`, and writes that as the JSON `known`.
    """
    if getattr(value, "__pydantic_root_model__", False):
        yield from records_in(value.root, stored, known, (*place, "root"))
        return
    if type(stored) is list and type(known) is list:
        stored = dict(enumerate(stored))
        known = dict(enumerate(known))
    elif type(stored) is dict and type(known) is dict:
        unknown = {name: content for name, content in stored.items() if name not in known}
        yield place, sorted_json_of(unknown) if unknown else b""
    else:
        return
    parts = parts_of(value) or {}
    nested = [name for name, content in known.items() if type(content) in (dict, list)]
    for name, own_name in _own_names(value, parts, nested).items():
        yield from records_in(parts.get(own_name), stored.get(name), known[name], (*place, own_name))


def _own_names(value: Any, parts: Mapping[Any, Any], names: list[Any]) -> dict[Any, Any]:
    """Return the program's names for the `names` in JSON. They differ for aliases, and for keys that are no text."""
    nested = (name for name, part in parts.items() if parts_of(part) is not None)
    found = {name: own for name, own in zip(names, nested, strict=False) if name not in parts}
    found.update(zip(getattr(value, "__struct_encode_fields__", ()), parts, strict=False))  # A struct may omit fields.
    for own, field in _pydantic_fields(type(value)).items():
        found[field.serialization_alias or own] = own  # A model may exclude fields.
    return {name: found.get(name, name) for name in names}


def _pydantic_fields(kind: Any) -> Mapping[str, Any]:
    return getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", {})
