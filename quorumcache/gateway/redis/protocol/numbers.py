"""Parses the numbers and times in commands: seconds or milliseconds, from now or since 1970. Raises ErrorReply."""

import math
import re
from decimal import Decimal
from typing import Final

from quorumcache.core.client.expiry import Expiry, Lifetime
from quorumcache.redis_store.errors import NOT_A_FLOAT, NOT_AN_INTEGER, ErrorReply

#: Commands that set an expiry time: name -> (milliseconds in a unit, whether the time counts since 1970).
DEADLINES: Final = {
    "expire": (1000, False),
    "pexpire": (1, False),
    "expireat": (1000, True),
    "pexpireat": (1, True),
}
#: The same for the options of SET and GETEX.
OPTIONS: Final = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}
#: Later expiry times become this one, in the year 128,724. The cluster's microseconds do not reach as far as Redis's
#: milliseconds, and programs use huge times for "never".
LATEST_MS: Final = 4 * 10**15
_DIGITS_MAX: Final = 20
_INTEGER_MAX: Final = (1 << 63) - 1
_DOUBLE_TEXT: Final = re.compile(rb"[+-]?(?:inf|infinity|(\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?)", re.IGNORECASE)


def integer(word: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Return a 64-bit integer. As in Redis, blanks, a plus sign and leading zeros are not allowed."""
    digits = word[1:] if word[:1] == b"-" else word
    if (
        not digits.isdigit()
        or len(digits) > _DIGITS_MAX
        or (digits[:1] == b"0" and word != b"0")
        or not -_INTEGER_MAX - 1 <= int(word) <= _INTEGER_MAX
    ):
        raise ErrorReply(error)
    return int(word)


def at_least(least: int, word: bytes, error: str) -> int:
    """Return an integer that is not below `least`. Any other word raises `error`."""
    number = integer(word, error)
    if number < least:
        raise ErrorReply(error)
    return number


def negatable(word: bytes) -> int:
    """Return an integer that still fits into 64 bits when it is negated."""
    number = integer(word)
    if number < -_INTEGER_MAX:
        raise ErrorReply(f"ERR value is out of range, value must between {-_INTEGER_MAX} and {_INTEGER_MAX}")
    return number


def index_range(first: int, last: int, length: int) -> tuple[int, int]:
    """Return the start and stop of a slice from `first` to `last` inclusive. Negative indexes count from the end."""
    start = max(first + length, 0) if first < 0 else first
    stop = min(last + length if last < 0 else last, length - 1) + 1
    return (start, stop) if start < stop else (0, 0)


def double(word: bytes, error: str = NOT_A_FLOAT) -> float:
    """Return a decimal number or an infinity. As in Redis, digits that round to infinity or to zero are refused."""
    match = _DOUBLE_TEXT.fullmatch(word)
    if match is None:
        raise ErrorReply(error)
    number = float(word)
    if match[1] and (math.isinf(number) or (number == 0 and match[1].strip(b"0."))):
        raise ErrorReply(error)
    return number


def double_text(number: float) -> bytes:
    """Return the shortest text that gives `number` back, with an exponent in the cases in which Redis writes one."""
    if number.is_integer() and abs(number) <= 1 << 62:
        return b"%.0f" % number
    if not math.isfinite(number) or 0.01 <= abs(number) < 1000:
        return repr(number).encode()
    exact = Decimal(repr(number)).normalize()
    last_place = int(exact.as_tuple().exponent)
    is_plain = -7 < last_place < 8 or abs(exact.adjusted()) < 4
    return format(exact, "f" if is_plain else "e").encode()


def deadline_ms(command: str, word: bytes, now_ms: int) -> int:
    """Return when a key expires, in milliseconds since 1970. The time may be in the past."""
    return _at_ms(command, word, now_ms, *DEADLINES[command])


def option_ms(command: str, option: bytes, word: bytes, now_ms: int) -> int:
    """Return the expiry that EX, PX, EXAT or PXAT sets, in milliseconds since 1970. `word` has to be above 0."""
    return lifetime_ms(command, word, now_ms, *OPTIONS[option])


def lifetime_ms(command: str, word: bytes, now_ms: int, unit_ms: int, since_epoch: bool) -> int:
    """Return the expiry in milliseconds since 1970. `word` counts in units of `unit_ms`, and has to be above 0."""
    if integer(word) <= 0:
        raise ErrorReply(f"ERR invalid expire time in '{command}' command")
    return _at_ms(command, word, now_ms, unit_ms, since_epoch)


def expiry_of(at_ms: int, now_ms: int, since_epoch: bool) -> Expiry:
    """Return the expiry for a write that may wait. Unless the client gave `at_ms` itself, it moves with the write."""
    return at_ms * 1000 if since_epoch or at_ms == LATEST_MS else Lifetime((at_ms - now_ms) * 1000)


def _at_ms(command: str, word: bytes, now_ms: int, unit_ms: int, since_epoch: bool) -> int:
    at_ms = (given_ms := integer(word) * unit_ms) + (0 if since_epoch else now_ms)
    if given_ms < -_INTEGER_MAX - 1 or at_ms > _INTEGER_MAX:
        raise ErrorReply(f"ERR invalid expire time in '{command}' command")
    return min(at_ms, LATEST_MS)
