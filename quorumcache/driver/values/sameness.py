"""Compares values part by part. `==` would skip some fields, and fail in a repeated hour."""

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import datetime, time
from functools import lru_cache
from types import WrapperDescriptorType
from typing import Any, Final

#: The path of names, keys and indexes that leads to a part of a value.
Place = tuple[Any, ...]
SCALARS: Final = frozenset((str, int, float, bool, bytes, type(None)))
_UNSET: Final = object()


def is_model(value: object) -> bool:
    """Return whether `value` is an instance of a Pydantic model."""
    return hasattr(type(value), "__pydantic_fields_set__")


@lru_cache(maxsize=1024)
def field_names(kind: Any) -> tuple[str, ...] | None:
    """Return the fields of a dataclass, struct, class of attrs or named tuple, and None for any other class."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(field.name for field in kind.__attrs_attrs__)
    return getattr(kind, "_fields" if issubclass(kind, tuple) else "__struct_fields__", None)


def has_full_equality(kind: Any) -> bool:
    """Return whether `==` of a class is known to compare all its fields."""
    if kind is time:  # It ignores a zone whose offset depends on the day.
        return False
    if dataclasses.is_dataclass(kind):
        code = getattr(vars(kind).get("__eq__"), "__code__", None)
        is_generated = code is not None and code.co_filename == "<string>" and code.co_qualname.startswith("__create")
        return is_generated and all(field.compare for field in dataclasses.fields(kind))
    if hasattr(kind, "__pydantic_fields_set__"):
        return bool(kind.__eq__.__module__.startswith("pydantic."))
    return field_names(kind) is None or isinstance(kind.__eq__, WrapperDescriptorType)


def parts_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the parts of a value by their names, keys or indexes. Return None for a value without parts."""
    kind: Any = type(value)
    if (names := field_names(kind)) is not None:
        return {name: getattr(value, name, _UNSET) for name in names}
    if isinstance(value, Mapping):
        return value
    if is_model(value):
        fields = {name: vars(value).get(name, _UNSET) for name in kind.model_fields}
        return fields | dict(value.__pydantic_extra__ or ()) | dict(value.__pydantic_private__ or ())
    if isinstance(value, set | frozenset):
        return {item: item for item in value}
    return dict(enumerate(value)) if isinstance(value, list | tuple | deque) else None


def places_in(
    value: Any, place: Place = (), enclosing: tuple[int, ...] = ()
) -> Iterator[tuple[Place, Any, Mapping[Any, Any]]]:
    """Yield each object in `value` that has parts, between its place and its parts. Follow no reference to a parent."""
    if parts := parts_of(value):
        yield place, value, parts
        enclosing = (*enclosing, id(value))
        for name, part in parts.items():
            if type(part) not in SCALARS and id(part) not in enclosing:
                yield from places_in(part, (*place, name), enclosing)


def differences(
    value: Any, back: Any, path: tuple[int, ...] = (), *, is_strict: bool = False
) -> Iterator[tuple[int, ...]]:
    """Yield the places at which `back` is not `value`. A place is a path of positions in `back`."""
    if type(value) is not type(back) and (is_strict or not _may_become(value, back)):
        yield path
    elif (parts := parts_of(value)) is None or (back_parts := parts_of(back)) is None:
        if _plain(value) != _plain(back):
            yield path
    elif len(parts) != len(back_parts):
        yield path
    else:
        if isinstance(value, Mapping | set | frozenset) and not _has_text_keys(parts, back_parts):
            parts, back_parts = ({_plain(item[0]): item for item in each.items()} for each in (parts, back_parts))
        for index, (name, back_part) in enumerate(back_parts.items()):
            kind = type(part := parts.get(name, _UNSET))
            if not (kind is type(back_part) and kind in SCALARS and part == back_part):
                yield from differences(part, back_part, (*path, index), is_strict=is_strict)


def is_same(value: Any, back: Any) -> bool:
    """Return whether a reader who gets `back` has got `value`."""
    return next(differences(value, back), None) is None


def _has_text_keys(*mappings: Mapping[Any, Any]) -> bool:
    return all(type(key) is str for mapping in mappings for key in mapping)


def _may_become(value: object, back: Any) -> bool:
    """A part may become an equal one of the declared type, as a `StrEnum` does in a field of type `str`."""
    if back == value:
        return True
    if is_model(back):  # `Page(...)` is a `Page[Product]`.
        return type(value) is back.__pydantic_generic_metadata__["origin"]
    return type(back) in (dict, datetime) and isinstance(value, type(back))


def _plain(value: Any) -> Any:
    """Return a form for `==` and `hash`. JSON has the offset of a time, and not its zone."""
    if isinstance(value, datetime | time):
        return value.replace(tzinfo=None), value.utcoffset(), value.tzinfo is None
    if isinstance(value, frozenset):
        return frozenset(map(_plain, value))
    if type(value) not in SCALARS and type(value).__hash__ is not None and (parts := parts_of(value)) is not None:
        return tuple(_plain(part) for part in parts.values() if type(part).__hash__ is not None)
    return value
