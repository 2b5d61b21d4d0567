"""Whole numbers that a caller gives."""

from __future__ import annotations

import operator
import sys

from quorumcache.errors import InvalidValue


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
