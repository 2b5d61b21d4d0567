"""Stores the values of one Python type as JSON, and checks each value that it reads against that type."""

import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property, partial
from types import NoneType, SimpleNamespace
from typing import Any, Final, NamedTuple

import msgspec
import msgspec.inspect

from quorumcache.driver.values.arrays import NumpySerializer
from quorumcache.driver.values.arrow import ArrowSerializer
from quorumcache.driver.values.hints import TypeHints
from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.driver.values.records import records_in
from quorumcache.driver.values.sameness import Place, differences, is_same
from quorumcache.driver.values.unknown_fields import (
    Found,
    drop_former_names,
    extras_in,
    json_of,
    tree_of,
    unknown_fields,
    would_erase,
)
from quorumcache.driver.values.unset_fields import TAB, copy_unset, with_tabs, without_unset
from quorumcache.errors import InvalidValue, Misuse

#: The serializers of the results that are no JSON, by the package and the name of their class.
_SERIALIZERS: Final[dict[tuple[str, str], type[NumpySerializer | ArrowSerializer]]] = {
    ("numpy", "ndarray"): NumpySerializer,
    ("pandas", "DataFrame"): ArrowSerializer,
    ("pyarrow", "Table"): ArrowSerializer,
}


def is_type(thing: object) -> bool:
    """Return whether `thing` is a class, or an expression such as `list[Product]`."""
    return isinstance(thing, type | typing.NewType | typing.TypeAliasType) or typing.get_origin(thing) is not None


class TypedSerializer:
    """Uses Pydantic for its models, and msgspec for all other types. Raises Misuse if that knows no such type."""

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self._name = kind.__name__ if isinstance(kind, type) else str(kind)
        self._encode: Callable[..., bytes]
        self._decode: Callable[[bytes], Any]
        try:
            self._hints = TypeHints(kind)
            if self._hints.needs_pydantic:
                adapter = sys.modules["pydantic"].TypeAdapter(kind)
                self._encode = partial(adapter.dump_json, by_alias=True, round_trip=True, warnings=False)
                self._decode = adapter.validate_json
            else:
                self._encode, self._decode = msgspec.json.encode, msgspec.json.Decoder(kind).decode
                self.drop_class_caches()
        except (TypeError, NameError, RuntimeError, ImportError) as error:
            raise Misuse(f"values of the type {self._name} cannot be stored: {error}") from None

    def drop_class_caches(self) -> None:
        """Remove the attribute that msgspec leaves in the classes of a script. cloudpickle fails on it."""
        for part in self._parts:
            if isinstance(kind := getattr(part, "cls", None), type) and kind.__module__ in ("__main__", "__mp_main__"):
                with suppress(AttributeError):  # It has none.
                    delattr(kind, "__msgspec_cache__")

    @cached_property
    def _parts(self) -> list[Any]:
        return _parts_of_type(msgspec.inspect.type_info(self.kind), set())

    def __reduce__(self) -> tuple[Any, ...]:
        return TypedSerializer, (self.kind,)

    def dumps(self, value: Any) -> bytes:
        return self._dump(value)[0]

    def _dump(self, value: Any) -> tuple[bytes, Any]:
        """Return the bytes for `value`, and the value that a reader gets from them."""
        try:
            data = self._encode(value)
            if self._is_same(value, back := self._read(data)):
                return (self._with_unset(value, back, data) if self._hints.needs_pydantic else data), back
        except Exception as error:  # A validator may raise anything.
            if is_interrupt(error):
                raise
            raise InvalidValue(f"a {type(value).__name__} that is no valid {self._name}: {_reason(error)}") from None
        raise InvalidValue(
            f"a {type(value).__name__} that would come back from JSON as another {self._name}: look for fields with a "
            "wrong type, a secret or an alias for one direction, or give the client a serializer of your own"
        )

    def loads(self, data: bytes) -> Any:
        try:
            return self._read_with_unset(data) if self._hints.needs_pydantic and TAB in data else self._read(data)
        except Exception as error:  # A validator may raise anything.
            if is_interrupt(error):
                raise
            raise InvalidValue(
                f"the stored value is no valid {self._name}: {_reason(error)}. If the type has changed, give its new "
                "fields defaults, or use other keys"
            ) from None

    def dumps_keeping(self, value: Any, sources: Iterable[bytes]) -> bytes:
        """Do `dumps`, and add the unknown fields of the values that `value` was computed from."""
        data, value = self._dump(value)
        if not (forms := [each for each in map(self._forms_of, sources) if each is not None]):
            return data
        written = self._encode(value)  # In this form, equal numbers have the same text.
        for are_all_probed in (False, True):
            new = tree_of(written)
            found = Found()
            if are_all_probed:  # The first pass has removed former names, without which the type may read nothing.
                forms = [each._replace(stored=tree_of(each.source)) for each in forms]
            try:
                for each in forms:
                    self._drop_former_names(each, are_all_probed)
                    unknown_fields(each.stored, each.known, new, found, is_only_source=len(forms) == 1)
            except InvalidValue:
                continue  # The type may know the field, and only omit its default. The second pass finds that out.
            if not found:
                return data
            for holder, fields in found.values():
                holder.update(fields)
            back = _read_or_none(self, kept := json_of(new))
            if back is not None and (self._encode(back) == written or self._is_same(value, back)):
                return kept
        raise would_erase()

    def writes_as(self, value: Any, data: bytes) -> bool:
        """Return whether `data` is the type's own JSON for `value`, and so has no unknown fields."""
        return self._encode(value) == data.replace(TAB, b"")

    def unknown_by_place(self, data: bytes) -> dict[Place, bytes]:
        """Return the unknown fields of each record in `data`. It has no records if the type cannot read it."""
        if (value := _read_or_none(self, data := data.replace(TAB, b""))) is None:
            return {}
        forms = _Forms(data, value, tree_of(data), tree_of(self._encode(value)))
        self._drop_former_names(forms, are_all_probed=True)
        return dict(records_in(value, forms.stored[""], forms.known[""]))

    def _forms_of(self, source: bytes) -> _Forms | None:
        """Return None if the type cannot read `source`, or would write the same bytes."""
        source = source.replace(TAB, b"")
        if (value := _read_or_none(self, source)) is None or (known := self._encode(value)) == source:
            return None
        return _Forms(source, value, tree_of(source), tree_of(known))

    def _drop_former_names(self, forms: _Forms, are_all_probed: bool) -> None:
        def is_ignored() -> bool:
            found = _read_or_none(self, json_of(forms.stored))
            return found is not None and (
                self._is_same(forms.value, found) or _is_read_as(self, forms.source, forms.value, found)
            )

        # An object with a former name usually lacks the present one.
        drop_former_names(extras_in(forms.stored, forms.known, only_incomplete=not are_all_probed), is_ignored)

    def _is_same(self, value: Any, back: Any) -> bool:
        return (self._hints.has_full_equality and back == value) or is_same(value, back)

    def _read(self, data: bytes) -> Any:
        value = self._decode(data)
        if self._hints.has_checks:
            self._hints.check(value)
        return value

    def _read_with_unset(self, data: bytes) -> Any:
        """Leave the fields between tabs unset, unless that gives another value, as after a change of a default."""
        whole = self._read(data)
        short = _read_or_none(self, without_unset(data))
        return short if self._is_same(whole, short) else whole

    def _with_unset(self, value: Any, back: Any, whole: bytes) -> bytes:
        """Return `whole` with tabs around the unset fields of `value`. This changes `back`, the copy that was read."""
        try:
            if (short := self._encode(value, exclude_unset=True)) == whole:
                return whole
            if copy_unset(value, back):
                short = self._encode(back, exclude_unset=True)
        except Exception as error:  # A model's own serializer may need all fields. They then come back as set.
            if is_interrupt(error):
                raise
            return whole
        return with_tabs(whole, short)


class _Forms(NamedTuple):
    """Stored bytes, the value in them, and their trees as in unknown_fields.py."""

    source: bytes
    value: Any
    stored: dict[str, Any]
    known: dict[str, Any]


class ResultSerializer:
    """Chooses the serializer by a function's annotation: at the first call, if that names a later class."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __getstate__(self) -> dict[str, Any]:
        """Choose before the pickling, because a worker may lack the names that the annotation uses."""
        return {"_function": self._function, "_typed": self._typed}

    def check(self) -> None:
        """Raise Misuse if the annotation is missing or no serializer fits it. A name that is unknown may follow."""
        try:
            self._choose()  # The result is not kept, because the fields of a class may name later classes too.
        except Misuse as error:
            # A module that is still being imported lacks its later attributes.
            if not isinstance(error.__context__, NameError | AttributeError):
                raise

    def _annotation(self) -> Any:
        function = self._function
        try:
            # The parameters may have types that only a type checker imports.
            returned = get_annotations(function, format=Format.FORWARDREF)["return"]
            result = SimpleNamespace(__annotations__={"return": returned})
            return typing.get_type_hints(result, function.__globals__, include_extras=True)["return"]
        except (AttributeError, KeyError, NameError) as error:
            raise self._unknown(error) from None

    @cached_property
    def _typed(self) -> TypedSerializer | NumpySerializer | ArrowSerializer:
        return self._choose()

    def _choose(self) -> TypedSerializer | NumpySerializer | ArrowSerializer:
        kind = self._annotation()
        parts = _alternatives_of(kind) - {NoneType}  # A loader's None needs no serializer.
        fitting = {_SERIALIZERS.get(_name_of(part)) for part in parts}
        if len(fitting) == 1 and (serializer := fitting.pop()) is not None:
            return serializer()
        typed = TypedSerializer(kind)
        if not typed._hints.needs_pydantic and (unknown := _unknown_classes(typed._parts)):
            raise Misuse(
                f"{self._name} returns a {unknown[0].__name__}, which JSON cannot hold. For arrays and tables, use "
                'serializer="data". Or use serializer="pickle", if all writers trust each other'
            )
        return typed

    @property
    def _name(self) -> str:
        return getattr(self._function, "__name__", "the function")

    def _unknown(self, error: Exception) -> Misuse:
        return Misuse(
            f"the type that {self._name} returns is unknown ({error!r}): annotate it, or give cached the type as its "
            "serializer"
        )

    def dumps(self, value: Any) -> bytes:
        return self._typed.dumps(value)

    def loads(self, data: bytes) -> Any:
        return self._typed.loads(data)


def _alternatives_of(kind: Any) -> set[Any]:
    """Return the classes of a union, without their parameters. `NDArray[float]` is an alias of a class."""
    origin = typing.get_origin(kind)
    if origin is typing.Union:
        return {each for part in typing.get_args(kind) for each in _alternatives_of(part)}
    if origin is typing.Annotated:
        return _alternatives_of(kind.__origin__)
    bare = origin or kind
    return _alternatives_of(bare.__value__) if isinstance(bare, typing.TypeAliasType) else {bare}


def _name_of(kind: Any) -> tuple[str, str]:
    return getattr(kind, "__module__", "").partition(".")[0], getattr(kind, "__name__", "")


def _unknown_classes(parts: list[Any]) -> list[type]:
    """Return the classes that msgspec cannot store, among its descriptions of the parts of a type."""
    return [part.cls for part in parts if isinstance(part, msgspec.inspect.CustomType) and not _fits_json(part.cls)]


def _parts_of_type(info: Any, seen: set[int]) -> list[Any]:
    """Return msgspec's description of a type, and all descriptions inside it."""
    if id(info) in seen or not isinstance(info, tuple | msgspec.inspect.Type | msgspec.inspect.Field):
        return []
    seen.add(id(info))
    parts = info if isinstance(info, tuple) else msgspec.structs.astuple(info)
    return [info, *(each for part in parts for each in _parts_of_type(part, seen))]


def _fits_json(kind: type) -> bool:
    """Return whether plain data is an instance of `kind`, as of `object` or `Iterable`."""
    with suppress(TypeError):  # A protocol may refuse the question.
        return any(issubclass(plain, kind) for plain in (dict, list, str, int, float))
    return False


def reads_as(serializer: Any, stored: bytes, expected: Any) -> bool:
    """Return whether `get` may have returned `expected` for bytes that differ from those of `expected`."""
    if (found := _read_or_none(serializer, stored)) is None:
        return False
    if not isinstance(serializer, TypedSerializer):
        try:
            return bool(serializer.dumps(found) == serializer.dumps(expected))
        except InvalidValue:  # JSON reads NaN, and does not write it.
            return False
    return _is_read_as(serializer, stored, found, serializer.loads(serializer.dumps(expected)))


def _is_read_as(serializer: TypedSerializer, stored: bytes, found: Any, other: Any) -> bool:
    """Return whether `other` could be a further read of `stored`, whose first read has returned `found`."""
    # A field that the bytes lack may get another default at each read, such as the time.
    unsteady = set(differences(serializer.loads(stored), found))
    return unsteady.issuperset(differences(other, found, is_strict=True))


def _read_or_none(serializer: Any, data: bytes) -> Any:
    try:
        return serializer.loads(data)
    except Exception as error:  # The application's serializer may raise anything.
        if is_interrupt(error):
            raise
        return None


def _reason(error: Exception) -> str:
    """Return an error's text. That of Pydantic would show the value, which may be secret."""
    if not callable(errors := getattr(error, "errors", None)):
        return str(error)
    return "; ".join(f"{each['msg']} - at {'.'.join(map(str, ('$', *each['loc'])))}" for each in errors()[:3])
