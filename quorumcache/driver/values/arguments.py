"""Checks and converts a caller's arguments: integers, durations and keys."""

import operator
import re
import sys
from collections.abc import Iterable
from datetime import timedelta
from decimal import Decimal
from numbers import Real
from typing import Any, Final

from quorumcache.errors import InvalidKey, InvalidValue


def integer_of(number: object, name: str, least: int, most: int | None = None) -> int:
    """Return `number` as an int from `least` to `most`. A member of an IntEnum counts as an int, but a bool does not.

    Raises InvalidValue, with the argument's `name` in the message.
    """
    try:
        integer = None if isinstance(number, bool) else operator.index(number)  # type: ignore[arg-type]
    except TypeError:
        integer = None
    if integer is None or integer < least or (most is not None and integer > most):
        given = repr(number)[:80] if integer is None or integer.bit_length() < 256 else "too large to be written out"
        bounds = f"of {least} or more" if most is None else f"from {least} to {most}"
        raise InvalidValue(f"{name} is {given}; it has to be a whole number {bounds}")
    return int(integer)


def limit_of(number: object, name: str, least: int = 1) -> int:
    """Return a limit as an int of `least` or more. It may be given as a float, such as 1e6 or `math.inf`.

    Raises InvalidValue.
    """
    if isinstance(number, float) and number >= least:
        return sys.maxsize if number >= sys.maxsize else int(number)
    return min(integer_of(number, name, least), sys.maxsize)


Duration = float | timedelta | str

_UNITS_S: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_PART: Final = re.compile(r"(\d+(?:\.\d+)?) ?(ms|[smhdw])", re.ASCII)
_TEXT: Final = re.compile(rf"{_PART.pattern}(?: ?{_PART.pattern})*", re.ASCII)


def seconds_of(duration: Duration, name: str, *, or_zero: bool = False) -> float:
    """Return `duration` in seconds. It has to be above 0. `math.inf` stands for no end.

    Text is a number with a unit (ms, s, m, h, d, w), or several of them as in "1h30m". `name`: the argument's name, for
    the error. `or_zero`: 0 is allowed too. Raises InvalidValue.
    """
    # Check for a float first, because this runs for each write.
    seconds = duration if type(duration) is float else _seconds_of(duration)
    if seconds is None or not (seconds > 0 or (or_zero and seconds == 0)):
        least = "of 0 or more" if or_zero else "above 0"
        try:
            given = repr(duration)[:80]
        except ValueError:  # Python writes out no integer of more than 4,300 digits.
            given = "a number too large to be written out"
        raise InvalidValue(
            f"{name} is {given}; it must be a time {least}: seconds, a timedelta, or text like '90s' or '1h30m'"
        )
    return seconds


def _seconds_of(duration: object) -> float | None:
    if type(duration) is bool:
        return None
    if getattr(getattr(duration, "dtype", None), "kind", None) == "m":
        return _numpy_seconds_of(duration)
    if isinstance(duration, (int, Real, Decimal)):
        try:
            return float(duration)
        except OverflowError, ValueError:  # An integer beyond all floats; a signalling NaN.
            return None
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str):
        parts = _PART.findall(duration) if _TEXT.fullmatch(duration) else ()
        return sum(float(number) * _UNITS_S[unit] for number, unit in parts) if parts else None
    return None


def _numpy_seconds_of(duration: Any) -> float | None:
    """Return the seconds of a `numpy.timedelta64`. It counts as an integer, but of its own unit."""
    try:
        return float(duration / type(duration)(1, "s")) if "[" in duration.dtype.name else None
    except TypeError, ValueError, OverflowError:  # Months and years have no fixed length, and arrays no single value.
        return None


Key = str | bytes


def key_bytes(key: Key) -> bytes:
    """Return `key` as bytes. A str and its UTF-8 bytes are the same key. Raises InvalidKey."""
    if isinstance(key, bytes):
        return key
    if not isinstance(key, str):
        raise InvalidKey(f"a key of type {type(key).__name__}; keys are str or bytes")
    try:
        return key.encode()
    except UnicodeEncodeError as error:
        raise InvalidKey(f"a key that UTF-8 cannot encode: {error}") from None


def distinct_keys(keys: Iterable[Key]) -> list[Key]:
    """Return `keys` without duplicates. Raises InvalidKey for a single key, whose letters would count as keys."""
    if isinstance(keys, str | bytes):
        raise InvalidKey("one key was given in place of several: put it into a list")
    return list(dict.fromkeys(keys))
