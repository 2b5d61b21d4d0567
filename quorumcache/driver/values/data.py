"""The serializer "data": plain values, arrays and tables in nested containers, without pickle.

The format is `MAGIC` and then MessagePack. A type that MessagePack lacks is one of its extensions. An array is in the
format of the serializer "numpy", and a table in Arrow's. A library is imported only when a value needs it.
"""

import sys
from collections.abc import Iterable
from enum import IntEnum
from operator import countOf
from types import NoneType
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from quorumcache.driver.values.arrays import FLOAT_BYTES, NumpySerializer, TooLarge, array_in, check_content_size
from quorumcache.driver.values.frames import FrameReader, FrameWriter
from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.driver.values.polars_frames import check_size_of_polars, frame_of_table, is_of_polars, table_of_polars
from quorumcache.driver.values.scalars import form_of_scalar, scalar_in
from quorumcache.driver.values.tables import CellBudget, stream_of_table, table_in_stream
from quorumcache.errors import InvalidValue

#: No value of another built-in serializer begins with this, except for bytes.
MAGIC: Final = b"\xffqd\x01"
NESTING_MAX: Final = 64
_FIXED_SIZE: Final = frozenset((NoneType, bool, float))
_INTEGERS: Final = range(-(1 << 63), 1 << 64)
_ADVICE: Final = "Convert it to dicts, lists, tuples, plain values, arrays or tables"

_encode: Final = msgspec.msgpack.encode


class _Code(IntEnum):
    """The numbers of the extensions. They are stored, so they never change."""

    TUPLE, SET, FROZENSET, PAIRS, SCALAR, ARRAY, ARROW, PANDAS, POLARS_FRAME, POLARS_SERIES = range(1, 11)


_COLLECTIONS: Final[dict[int, Any]] = {_Code.TUPLE: tuple, _Code.SET: set, _Code.FROZENSET: frozenset}


class DataSerializer:
    """Each part of a value comes back with its type. Other writers' bytes cannot run code."""

    def dumps(self, value: Any) -> bytes:
        try:
            data = MAGIC + _encode(_Writer().pack(value))
        except _Refusal as refusal:
            place = "".join(reversed(refusal.steps))
            raise InvalidValue(f"value{place:.200} cannot be stored: {refusal}") from None
        try:
            _value_in(data)
        except (ValueError, TypeError) as error:
            raise InvalidValue(f"the value would not come back equal, so convert it first: {error!s:.200}") from None
        return data

    def loads(self, data: bytes) -> Any:
        try:
            return _value_in(data)
        except ImportError as error:
            raise InvalidValue(f"the stored value needs the package {error.name}: pip install {error.name}") from None
        except Exception as error:  # The libraries follow the writer's bytes, and have many kinds of error.
            if is_interrupt(error):
                raise
            raise InvalidValue(f"the stored value is no data: another serializer wrote it? ({error!s:.200})") from None


class _Refusal(Exception):
    """A part of a value cannot be stored. `steps` lead from that part up to the whole value."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.steps: list[str] = []


class _Writer:
    """Turns one value into types of MessagePack. Raises _Refusal, and TooLarge before the result can be any larger."""

    def __init__(self) -> None:
        self._size = 0
        self._depth = 0

    def pack(self, value: Any, step: str = "") -> Any:
        """Return `value` in types of MessagePack. `step` leads to it from its container."""
        kind = type(value)
        if kind in _FIXED_SIZE or (kind is int and value in _INTEGERS):
            return value
        self._depth += 1
        try:
            if self._depth > NESTING_MAX:
                raise ValueError(f"it is nested more than {NESTING_MAX} deep, or contains itself")
            return self._pack_by_type(value)
        except TooLarge:
            raise
        except (ValueError, InvalidValue, _Refusal) as error:
            refusal = error if isinstance(error, _Refusal) else _Refusal(str(error))
            refusal.steps.append(step)
            raise refusal from None
        finally:
            self._depth -= 1

    def _count(self, size: int) -> None:
        self._size += size
        check_content_size(self._size)

    def _count_floats(self, items: Iterable[Any]) -> None:
        self._count(FLOAT_BYTES * countOf(map(type, items), float))

    def _pack_by_type(self, value: Any) -> Any:
        kind = type(value)
        if kind in (str, bytes):
            self._count(len(value.encode() if kind is str and not value.isascii() else value))
            return value
        if kind is list:
            return self._pack_items(value)
        if kind is dict:
            return self._pack_dict(value)
        if kind is tuple:
            return Ext(_Code.TUPLE.value, _encode(self._pack_items(value)))
        if kind in (set, frozenset):  # Their order differs between processes.
            code = _Code.SET if kind is set else _Code.FROZENSET
            return Ext(code.value, _encode(sorted(self._pack_items(value), key=_encode)))
        if (form := form_of_scalar(value)) is not None:
            return self._leaf(_Code.SCALAR, _encode(form))
        return self._pack_array_or_table(value)

    def _pack_items(self, items: Any) -> list[Any]:
        self._count(len(items))
        self._count_floats(items)
        if _FIXED_SIZE.issuperset(map(type, items)):
            return list(items)
        return [self.pack(item, f"[{at}]") for at, item in enumerate(items)]

    def _pack_dict(self, value: dict[Any, Any]) -> Any:
        self._count(len(value))
        self._count_floats(value.values())
        pairs = [(self.pack(key, ".keys()"), self.pack(item, _step_to(key))) for key, item in value.items()]
        has_plain_keys = not any(type(key) is Ext for key, _ in pairs)
        return dict(pairs) if has_plain_keys else Ext(_Code.PAIRS.value, _encode(pairs))

    def _pack_array_or_table(self, value: Any) -> Ext:
        numpy, pyarrow = sys.modules.get("numpy"), sys.modules.get("pyarrow")
        if numpy and type(value) in (numpy.ndarray, numpy.memmap):
            check_content_size(self._size + value.nbytes)
            return self._leaf(_Code.ARRAY, NumpySerializer().dumps(value))
        if pyarrow and type(value) is pyarrow.Table:
            return self._leaf(_Code.ARROW, stream_of_table(value))
        if is_of_polars(value):
            code = _Code.POLARS_FRAME if hasattr(value, "columns") else _Code.POLARS_SERIES
            check_size_of_polars(value, self._size)
            # All columns of a process share their categories, so only those in use belong to the value.
            return self._leaf(code, stream_of_table(table_of_polars(value), keeps_categories=False))
        if (form := FrameWriter(self.pack).form_of(value)) is not None:
            return Ext(_Code.PANDAS.value, _encode(form))
        advice = "Call its collect()" if type(value).__name__ == "LazyFrame" else _ADVICE
        raise ValueError(f"it is a {type(value).__name__}. {advice}")

    def _leaf(self, code: _Code, content: bytes) -> Ext:
        self._count(len(content))
        return Ext(code.value, content)


def _step_to(key: Any) -> str:
    is_short = type(key) is str or (type(key) is int and key in _INTEGERS)
    return f"[{key!r:.40}]" if is_short else f"[<{type(key).__name__}>]"


def _value_in(data: bytes) -> Any:
    if not data.startswith(MAGIC):
        raise ValueError("it does not begin as this format does")
    return _Reader(CellBudget(len(data))).unpack(memoryview(data)[len(MAGIC) :])


class _Reader:
    """Reads one value. All its tables share the `budget`."""

    def __init__(self, budget: CellBudget) -> None:
        self._budget = budget
        self._depth = 0

    def unpack(self, content: memoryview) -> Any:
        """Return the value in MessagePack's bytes."""
        self._depth += 1
        if self._depth > NESTING_MAX + 1:
            raise ValueError("it is nested too deeply")
        # This pass allocates nothing. Without it, a list could reserve room for items that never come.
        msgspec.msgpack.decode(content, type=msgspec.Raw)
        value = msgspec.msgpack.decode(content, ext_hook=self._extension)
        self._depth -= 1
        return value

    def _extension(self, code: int, content: memoryview) -> Any:
        if code == _Code.ARRAY:
            return array_in(content)
        if code == _Code.ARROW:
            return table_in_stream(bytes(content))
        if code in (_Code.POLARS_FRAME, _Code.POLARS_SERIES):
            frame = frame_of_table(table_in_stream(bytes(content)), self._budget)
            return frame if code == _Code.POLARS_FRAME else frame.to_series()
        if code == _Code.SCALAR:  # Its parts have no extensions, so none of them stands for more than its size.
            msgspec.msgpack.decode(content, type=msgspec.Raw)
            return scalar_in(msgspec.msgpack.decode(content, type=list))
        if type(parts := self.unpack(content)) is not list:  # A few bytes can stand for an endless range.
            raise ValueError("an extension has no list")
        if code == _Code.PANDAS:
            return FrameReader(self._budget).value_in(parts)
        if code == _Code.PAIRS:
            return {key: item for key, item in parts}  # noqa: C416 - `dict` would make a list of each pair
        return _COLLECTIONS[code](parts)
