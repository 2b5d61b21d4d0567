"""Stores the values of one Python type as JSON, and checks each value that it reads against that type."""

from __future__ import annotations

import dataclasses
import sys
import typing
from collections.abc import Callable
from functools import cached_property, partial
from types import SimpleNamespace, UnionType
from typing import Any

import msgspec

from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.errors import InvalidValue, Misuse


def is_type(thing: object) -> bool:
    """Return whether `thing` is a class, or an expression such as `list[Product]`."""
    return isinstance(thing, type | UnionType | typing.NewType) or typing.get_origin(thing) is not None


class TypedSerializer:
    """Uses Pydantic for its models, and msgspec for all other types. Raises Misuse if that knows no such type."""

    def __init__(self, kind: Any) -> None:
        self._name = kind.__name__ if isinstance(kind, type) else str(kind)
        self._encode: Callable[[Any], bytes]
        self._decode: Callable[[bytes], Any]
        try:
            if _needs_pydantic(kind, set()):
                adapter = sys.modules["pydantic"].TypeAdapter(kind)
                self._encode = partial(adapter.dump_json, by_alias=True, round_trip=True, warnings=False)
                self._decode = adapter.validate_json
            else:
                self._encode, self._decode = msgspec.json.encode, msgspec.json.Decoder(kind).decode
        except (TypeError, NameError, RuntimeError) as fault:
            raise Misuse(f"values of the type {self._name} cannot be stored: {fault}") from None

    def dumps(self, value: Any) -> bytes:
        try:
            is_same = self._decode(data := self._encode(value)) == value
        except Exception as fault:  # A validator may raise anything.
            if is_interrupt(fault):
                raise
            raise InvalidValue(f"a {type(value).__name__} that is no valid {self._name}: {_reason(fault)}") from None
        if not is_same:
            raise InvalidValue(
                f"a {type(value).__name__} that would come back from JSON as an unequal {self._name}: look for fields "
                "with a wrong type, a secret or an alias for one direction, or give the client a serializer of your own"
            )
        return data

    def loads(self, data: bytes) -> Any:
        try:
            return self._decode(data)
        except Exception as fault:  # A validator may raise anything.
            if is_interrupt(fault):
                raise
            raise InvalidValue(
                f"the stored value is no valid {self._name}: {_reason(fault)}. If the type has changed, use other keys"
            ) from None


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


def _needs_pydantic(kind: Any, seen: set[type]) -> bool:
    parts = typing.get_args(kind)
    if isinstance(kind, type) and kind not in seen:
        seen.add(kind)
        if hasattr(kind, "__pydantic_validator__"):
            return True
        if dataclasses.is_dataclass(kind):
            parts = tuple(typing.get_type_hints(kind).values())
    return any(_needs_pydantic(part, seen) for part in parts)


def _reason(fault: Exception) -> str:
    """Return an error's text. That of Pydantic would show the value, which may be secret."""
    if not callable(errors := getattr(fault, "errors", None)):
        return str(fault)
    return "; ".join(f"{each['msg']} - at {'.'.join(map(str, ('$', *each['loc'])))}" for each in errors()[:3])
