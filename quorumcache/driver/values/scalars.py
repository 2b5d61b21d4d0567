"""Describes the single values that MessagePack lacks, such as dates, by values that it has."""

import re
import sys
import zoneinfo
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cache
from typing import Any, Final
from uuid import UUID

from quorumcache.driver.values.arrays import without_padding

_NUMPY_TYPE: Final = re.compile(r"[<>|][biufcmM]\d\d?(\[\d{0,9}[a-zA-Z]{1,2}\])?")
_MICROSECOND: Final = timedelta(microseconds=1)


def form_of_scalar(value: Any) -> list[Any] | None:
    """Return the name of the type of `value` and its parts, or None for another type. Raises ValueError."""
    kind = type(value)
    if kind is int:
        return ["int", value.to_bytes(value.bit_length() // 8 + 1, signed=True)]
    if kind is complex:
        return ["complex", value.real, value.imag]
    if kind is bytearray:
        return ["bytearray", value]
    if kind in (Decimal, UUID, date):
        return [kind.__name__, str(value)]
    if kind in (datetime, time):
        return [kind.__name__, value.replace(tzinfo=None).isoformat(), value.fold, _form_of_zone(value.tzinfo)]
    if kind is timedelta:
        return ["timedelta", value.days, value.seconds, value.microseconds]
    return _form_of_numpy(value) or _form_of_pandas(value)


def scalar_in(form: list[Any]) -> Any:
    """Return the value for a result of `form_of_scalar`. Another form may raise any error."""
    name, *parts = form
    return _READERS[name](*parts)


def _form_of_numpy(value: Any) -> list[Any] | None:
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.generic) or type(value).__module__ != "numpy":
        return None
    if isinstance(value, str | bytes):
        return ["numpy text", str.__str__(value) if isinstance(value, str) else bytes(memoryview(value))]
    if not _NUMPY_TYPE.fullmatch(value.dtype.str):
        return None
    return ["numpy", value.dtype.str, without_padding(numpy.asarray(value)).tobytes()]


def _form_of_pandas(value: Any) -> list[Any] | None:
    if (pandas := sys.modules.get("pandas")) is None:
        return None
    if value is pandas.NA or value is pandas.NaT:
        return ["pandas missing", value is pandas.NaT]
    if type(value) is pandas.Timestamp:
        return ["Timestamp", _form_of_numpy(value.to_datetime64()), _form_of_zone(value.tzinfo)]
    return ["Timedelta", _form_of_numpy(value.to_timedelta64())] if type(value) is pandas.Timedelta else None


def _form_of_zone(zone: Any) -> Any:
    if zone is None:
        return None
    if type(zone) is zoneinfo.ZoneInfo and zone.key in _zone_names():
        return zone.key
    if type(zone) is not timezone:
        raise ValueError("its time zone is neither a ZoneInfo with a name nor a datetime.timezone. Use astimezone")
    offset, name = zone.utcoffset(None), zone.tzname(None)
    return [offset // _MICROSECOND, *([] if name == timezone(offset).tzname(None) else [name])]


def _zone_in(form: Any) -> Any:
    if type(form) is list:
        return timezone(timedelta(microseconds=form[0]), *form[1:])
    if form is not None and form not in _zone_names():  # ZoneInfo turns a name into a path, and into a module's name.
        raise ValueError("this machine does not know its time zone")
    return form and zoneinfo.ZoneInfo(form)


@cache
def _zone_names() -> set[str]:
    return zoneinfo.available_timezones()


def _numpy_number(name: str, content: bytes) -> Any:
    import numpy

    if not _NUMPY_TYPE.fullmatch(name):
        raise ValueError("it has an unknown type of NumPy")
    (number,) = numpy.frombuffer(content, name)
    return number


def _numpy_text(text: Any) -> Any:
    import numpy

    return numpy.str_(text) if type(text) is str else numpy.bytes_(bytes(memoryview(text)))


def _pandas_missing(is_time: bool) -> Any:
    import pandas

    return pandas.NaT if is_time else pandas.NA


def _timestamp(moment: list[Any], zone: Any) -> Any:
    import pandas

    stamp = pandas.Timestamp(_numpy_number(*moment[1:]))
    return stamp if zone is None else stamp.tz_localize(UTC).tz_convert(_zone_in(zone))


def _timedelta(length: list[Any]) -> Any:
    import pandas

    return pandas.Timedelta(_numpy_number(*length[1:]))


#: `bytearray(size)` would allocate that size, so each reader of bytes goes through `memoryview`.
_READERS: Final[dict[str, Callable[..., Any]]] = {
    "int": lambda content: int.from_bytes(memoryview(content), signed=True),
    "complex": complex,
    "bytearray": lambda content: bytearray(memoryview(content)),
    "Decimal": lambda text: Decimal(str.__str__(text)),
    "UUID": lambda text: UUID(text),
    "date": date.fromisoformat,
    "datetime": lambda text, fold, zone: datetime.fromisoformat(text).replace(fold=fold, tzinfo=_zone_in(zone)),
    "time": lambda text, fold, zone: time.fromisoformat(text).replace(fold=fold, tzinfo=_zone_in(zone)),
    "timedelta": timedelta,
    "numpy": _numpy_number,
    "numpy text": _numpy_text,
    "pandas missing": _pandas_missing,
    "Timestamp": _timestamp,
    "Timedelta": _timedelta,
}
