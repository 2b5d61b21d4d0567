"""The `bit` library for scripts: operations on signed numbers of 32 bits, as in LuaBitOp."""

import math
import operator
from collections.abc import Callable
from functools import reduce
from typing import Any, Final

from quorumcache.gateway.lua_worker.values import Function, number_of

_MASK: Final = 0xFFFF_FFFF


def _unsigned(value: Any) -> int:
    number = number_of(value)
    return round(number) & _MASK if math.isfinite(number) else 0


def _signed(number: int) -> int:
    return ((number + (1 << 31)) & _MASK) - (1 << 31)


def _unary(operation: Callable[[int], int]) -> Function:
    return lambda value=None, *_: [_signed(operation(_unsigned(value)))]


def _folded(operation: Callable[[int, int], int]) -> Function:
    return lambda first=None, *rest: [_signed(reduce(operation, map(_unsigned, (first, *rest))))]


def _shift(operation: Callable[[int, int], int]) -> Function:
    return lambda value=None, by=None, *_: [_signed(operation(_unsigned(value), _unsigned(by) & 31))]


def _tohex(value: Any = None, digits: Any = 8, *_: Any) -> list[Any]:
    """Return the last `digits` hexadecimal digits of `value`. A negative count asks for upper case."""
    count = _signed(_unsigned(digits))
    text = (b"%08X" if count < 0 else b"%08x") % _unsigned(value)
    return [text[max(0, 8 - abs(count)) :]]


BIT_FUNCTIONS: Final[dict[bytes, Function]] = {
    b"tobit": _unary(int),
    b"bnot": _unary(operator.invert),
    b"bswap": _unary(lambda number: int.from_bytes(number.to_bytes(4, "big"), "little")),
    b"band": _folded(operator.and_),
    b"bor": _folded(operator.or_),
    b"bxor": _folded(operator.xor),
    b"lshift": _shift(operator.lshift),
    b"rshift": _shift(operator.rshift),
    b"arshift": _shift(lambda number, by: _signed(number) >> by),
    b"rol": _shift(lambda number, by: number << by | number >> (32 - by)),
    b"ror": _shift(lambda number, by: number >> by | number << (32 - by)),
    b"tohex": _tohex,
}
