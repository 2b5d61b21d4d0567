"""Stores the values of one Python type as JSON, and checks each value that it reads against that type."""

from __future__ import annotations

import copy
import json
import sys
import typing
from collections.abc import Callable, Iterable
from datetime import date
from functools import cached_property, partial
from types import SimpleNamespace, UnionType
from typing import Any
from uuid import UUID

import msgspec

from quorumcache.driver.values.hints import Hints
from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.driver.values.sameness import differences, is_model, is_same, objects_in
from quorumcache.driver.values.unknown_fields import Unknown, unknown_fields, would_erase
from quorumcache.driver.values.unset_fields import MARK, marked, without_marked
from quorumcache.errors import InvalidValue, Misuse


def is_type(thing: object) -> bool:
    """Return whether `thing` is a class, or an expression such as `list[Product]`."""
    return isinstance(thing, type | UnionType | typing.NewType) or typing.get_origin(thing) is not None


class TypedSerializer:
    """Uses Pydantic for its models, and msgspec for all other types. Raises Misuse if that knows no such type."""

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self._name = kind.__name__ if isinstance(kind, type) else str(kind)
        self._encode: Callable[..., bytes]
        self._decode: Callable[[bytes], Any]
        try:
            self._hints = Hints(kind)
            if self._hints.needs_pydantic:
                adapter = sys.modules["pydantic"].TypeAdapter(kind)
                self._encode = partial(adapter.dump_json, by_alias=True, round_trip=True, warnings=False)
                self._decode = adapter.validate_json
            else:
                self._encode, self._decode = msgspec.json.encode, msgspec.json.Decoder(kind).decode
        except (TypeError, NameError, RuntimeError, ImportError) as fault:
            raise Misuse(f"values of the type {self._name} cannot be stored: {fault}") from None

    def dumps(self, value: Any) -> bytes:
        try:
            data = self._encode(value)
            if self._is_same(value, self._read(data)):
                return self._with_marks(value, data) if self._hints.needs_pydantic else data
        except Exception as fault:  # A validator may raise anything.
            if is_interrupt(fault):
                raise
            raise InvalidValue(f"a {type(value).__name__} that is no valid {self._name}: {_reason(fault)}") from None
        raise InvalidValue(
            f"a {type(value).__name__} that would come back from JSON as another {self._name}: look for fields with a "
            "wrong type, a secret or an alias for one direction, or give the client a serializer of your own"
        )

    def loads(self, data: bytes) -> Any:
        try:
            return self._read_marked(data) if self._hints.needs_pydantic and MARK in data else self._read(data)
        except Exception as fault:  # A validator may raise anything.
            if is_interrupt(fault):
                raise
            raise InvalidValue(
                f"the stored value is no valid {self._name}: {_reason(fault)}. If the type has changed, use other keys"
            ) from None

    def keeping(self, data: bytes, sources: Iterable[bytes]) -> bytes:
        """Return `data` with the unknown fields of the values that it was computed from. Raises InvalidValue."""
        new: dict[str, Any] = {}
        by_name: dict[str, dict[int, Unknown]] = {}
        for source in (each.replace(MARK, b"") for each in sources):
            if (old := _read_or_none(self, source)) is None or (known := self._encode(old)) == source:
                continue
            new = new or {"": json.loads(data)}
            for each in unknown_fields({"": json.loads(source)}, {"": json.loads(known)}, new):
                if by_name.setdefault(each.name, {}).setdefault(id(each.holder), each).content != each.content:
                    raise would_erase()
        for fields in by_name.values():
            before = [(each.holder, dict(each.holder)) for each in fields.values()]
            for holder, name, content in fields.values():
                holder[name] = content
            kept = json.dumps(new[""], separators=(",", ":"), ensure_ascii=False).encode()
            if is_same(self.loads(data), _read_or_none(self, kept)):
                data = kept
            else:  # The type does read this name, for example as the former name of a field.
                for holder, items in before:
                    holder.clear()
                    holder.update(items)
        return data

    def _is_same(self, value: Any, back: Any) -> bool:
        return (self._hints.has_full_equality and back == value) or is_same(value, back)

    def _read(self, data: bytes) -> Any:
        value = self._decode(data)
        if self._hints.has_checks:
            self._hints.check(value)
        return value

    def _read_marked(self, data: bytes) -> Any:
        """Leave the marked fields unset, unless that gives another value, as after a change of a default."""
        whole, short = self._read(data), _read_or_none(self, without_marked(data))
        return short if self._is_same(whole, short) else whole

    def _with_marks(self, value: Any, whole: bytes) -> bytes:
        if (short := self._encode(value, exclude_unset=True)) == whole:
            return whole
        if any(map(_needed_defaults, objects_in(value))):
            for model in filter(is_model, objects_in(value := copy.deepcopy(value))):
                model.model_fields_set.update(_needed_defaults(model))
            short = self._encode(value, exclude_unset=True)
        return marked(whole, short)


class ResultSerializer:
    """Takes the type from a function's annotation. It does so late, because that may name a later class."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    @cached_property
    def _typed(self) -> TypedSerializer:
        function = self._function
        try:
            # The parameters may have types that only a type checker imports.
            result = SimpleNamespace(__annotations__={"return": function.__annotations__["return"]})
            return TypedSerializer(typing.get_type_hints(result, function.__globals__, include_extras=True)["return"])
        except (AttributeError, KeyError, NameError) as fault:
            raise Misuse(
                f"the type that {getattr(function, '__name__', 'the function')} returns is unknown ({fault!r}): "
                "annotate it, or give cached the type as its serializer"
            ) from None

    def dumps(self, value: Any) -> bytes:
        return self._typed.dumps(value)

    def loads(self, data: bytes) -> Any:
        return self._typed.loads(data)


def reads_as(serializer: Any, stored: bytes, expected: Any) -> bool:
    """Return whether `get` may have returned `expected` for bytes that differ from those of `expected`."""
    if (found := _read_or_none(serializer, stored)) is None:
        return False
    if not isinstance(serializer, TypedSerializer):
        try:
            return bool(serializer.dumps(found) == serializer.dumps(expected))
        except InvalidValue:  # JSON reads NaN, and does not write it.
            return False
    # A field that the bytes lack may get another default at each read, such as the time.
    unsteady = set(differences(serializer.loads(stored), found))
    return unsteady.issuperset(differences(serializer.loads(serializer.dumps(expected)), found, is_strict=True))


def _read_or_none(serializer: Any, data: bytes) -> Any:
    try:
        return serializer.loads(data)
    except Exception as fault:  # The application's serializer may raise anything.
        if is_interrupt(fault):
            raise
        return None


def _needed_defaults(value: Any) -> list[str]:
    """Return the unset fields of a model that count as set, because a reader could not fill them in."""
    fields = type(value).model_fields if is_model(value) else {}
    return [
        name for name in fields if name not in value.model_fields_set and not _is_fixed(fields[name], vars(value)[name])
    ]


def _is_fixed(field: Any, content: Any) -> bool:
    if typing.get_origin(field.annotation) is typing.Literal and len(typing.get_args(field.annotation)) == 1:
        return False  # It tells the members of a union apart.
    if field.default_factory is not None:
        return field.default_factory in (list, dict, set, tuple, frozenset) and not content
    # A time or an id is mostly computed at the import, so each process has its own.
    return not isinstance(content, date | UUID) and (content is field.default or is_same(content, field.default))


def _reason(fault: Exception) -> str:
    """Return an error's text. That of Pydantic would show the value, which may be secret."""
    if not callable(errors := getattr(fault, "errors", None)):
        return str(fault)
    return "; ".join(f"{each['msg']} - at {'.'.join(map(str, ('$', *each['loc'])))}" for each in errors()[:3])
