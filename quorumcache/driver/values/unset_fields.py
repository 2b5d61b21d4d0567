"""Shows the unset fields of a model in its JSON. Each stands between two tabs, which other readers skip as space.

Without these fields, a stored value would change with the reader's defaults. No string of JSON has a raw tab.
"""

import typing
from datetime import date
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

import msgspec

from quorumcache.driver.values.sameness import SCALARS, is_model, is_same, parts_of

TAB: Final = b"\t"
_members: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_items: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_encode: Final = msgspec.json.encode
_EMPTY: Final[dict[Any, Any]] = {list: [], dict: {}, set: set(), tuple: (), frozenset: frozenset()}


def copy_unset(value: Any, copy: Any) -> bool:
    """Give the models in `copy` the unset fields of those in `value`, except fields that a reader could not fill in.

    Return whether there is such an exception.
    """
    has_exception = False
    left = [(value, copy)]
    while left:
        value, copy = left.pop()
        kind: Any = type(value)
        if (defaults := _steady_defaults(kind)) is not None and is_model(copy):
            parts = vars(value)
            copied = vars(copy)
            given = value.__pydantic_fields_set__
            for name in parts.keys() - given:
                if name in defaults and (parts[name] is defaults[name] or _is_default(parts[name], defaults[name])):
                    copy.__pydantic_fields_set__.discard(name)
                else:
                    has_exception = True
        else:
            parts = parts_of(value) or {}
            copied = parts_of(copy) or {}
        for name, part in parts.items():
            if type(part) not in SCALARS and (type(part) not in _EMPTY or part) and name in copied:
                left.append((part, copied[name]))
    return has_exception


@lru_cache(maxsize=1024)
def _steady_defaults(kind: Any) -> dict[str, Any] | None:
    """Return the defaults of a model that are the same for every reader, and None for any other class."""
    if not hasattr(kind, "__pydantic_fields_set__"):
        return None
    defaults = {}
    for name, field in kind.model_fields.items():
        is_tag = typing.get_origin(field.annotation) is typing.Literal and len(typing.get_args(field.annotation)) == 1
        if field.default_factory in _EMPTY:
            defaults[name] = _EMPTY[field.default_factory]
        # A time or an id is mostly computed at the import, so each process has its own.
        elif not (is_tag or field.default_factory or isinstance(field.default, date | UUID)):
            defaults[name] = field.default
    return defaults


def _is_default(content: Any, default: Any) -> bool:
    return (type(content) in _EMPTY and not content and content == default) or is_same(content, default)


def with_tabs(whole: bytes, short: bytes) -> bytes:
    """Return `whole` with tabs around the fields that `short` lacks."""
    if whole == short:
        return whole
    try:
        if whole.startswith(b"["):
            pairs = zip(_items(whole), _items(short), strict=True)
            return b"[%b]" % b",".join(with_tabs(bytes(item), bytes(other)) for item, other in pairs)
        members, kept = _members(whole), _members(short)
    except ValueError, msgspec.DecodeError:  # A model's own serializer may write anything.
        return whole
    parts: list[Any] = []
    has_kept = False
    for name, content in members.items():
        comma = b"," if parts else b""
        if name in kept:
            comma = TAB + comma + TAB if comma and not has_kept else comma
            part = content if content == kept[name] else with_tabs(bytes(content), bytes(kept[name]))
            parts += comma, _encode(name), b":", part
            has_kept = True
        else:
            parts += TAB, comma, _encode(name), b":", content, TAB
    return b"{%b}" % b"".join(parts).replace(2 * TAB, b"")


def without_unset(data: bytes) -> bytes:
    """Return the JSON of only the set fields."""
    return b"".join(data.split(TAB)[::2])
