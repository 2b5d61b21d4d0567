"""String commands, also for strings that are numbers. Hashes share the arithmetic."""

from decimal import Context, Decimal, InvalidOperation
from functools import partial
from typing import Final

from quorumcache.gateway.redis.execution.table import ALL_KEYS, ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.numbers import (
    OPTIONS,
    integer,
    lifetime_ms,
    option_ms,
)
from quorumcache.redis_store.database import STRING
from quorumcache.redis_store.errors import NOT_A_FLOAT, SYNTAX, ErrorReply, wrong_arguments
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.keyspace.strings import String

#: The size limit of the values in one reply to MGET.
REPLY_BYTES_MAX: Final = 64 << 20
TOO_MANY_BYTES: Final = f"ERR these values have more than {REPLY_BYTES_MAX} bytes together: request fewer keys"
SET_FLAGS: Final = (b"NX", b"XX", b"GET", b"KEEPTTL")
_KEYS_AND_VALUES: Final = (1, -1, 2)
_string: Final = partial(atomic, group="string")

_INTEGER_MAX: Final = (1 << 63) - 1
#: Redis uses long doubles and shows 17 digits.
_FLOATS: Final = Context(prec=17)
_FLOAT_BYTES_MAX: Final = 64
_INFINITE_SUM: Final = "ERR increment would produce NaN or Infinity"
_counter: Final = partial(atomic, flags="write denyoom fast", keys=ONE_KEY, group="string")


def pairs_of(call: CommandCall, first: int) -> list[tuple[bytes, bytes]]:
    """Return the arguments from index `first` on, in pairs."""
    words = call.arguments[first:]
    if len(words) % 2:
        raise wrong_arguments(call.command.name)
    return list(zip(words[::2], words[1::2], strict=True))


def options_of(words: list[bytes], flags: tuple[bytes, ...]) -> tuple[list[bytes], tuple[bytes, bytes] | None]:
    """Parse the options of SET or GETEX. Return those among `flags`, and the one for the expiry with its argument."""
    given = []
    expiry = None
    rest = iter(words)
    for word in rest:
        option = word.upper()
        if option in flags:
            given.append(option)
        elif option in OPTIONS and (expiry is None or expiry[0] == option) and (time := next(rest, None)) is not None:
            expiry = option, time
        else:
            raise ErrorReply(SYNTAX)
    if (b"NX" in given and b"XX" in given) or (expiry and (b"KEEPTTL" in given or b"PERSIST" in given)):
        raise ErrorReply(SYNTAX)
    return given, expiry


def setex_ms(call: CommandCall, now_ms: int) -> int:
    """Return the expiry time of a SETEX or PSETEX."""
    name = call.command.name
    return lifetime_ms(name, call.arguments[2], now_ms, 1000 if name == "setex" else 1, False)


def byte_range(start: int, end: int, length: int) -> tuple[int, int]:
    """Return the start and stop of the bytes from `start` to `end` inclusive, as GETRANGE counts them."""
    if end < start < 0:
        return 0, 0
    return max(0, start + length) if start < 0 else start, 1 + (max(0, end + length) if end < 0 else end)


def _set(keys: Keys, key: bytes, value: bytes, at_ms: int | None = None) -> None:
    keys.set_string(key, value, at_ms)
    keys.notify("set", key)
    if at_ms is not None:
        keys.notify("expire", key)


@_string("get", 2, "readonly fast", ONE_KEY, summary="Returns the string value of a key.")
def get(call: CommandCall, keys: Keys) -> object:
    return keys.string(call.arguments[1])


@_string("mget", -2, "readonly fast divisible", ALL_KEYS, summary="Returns the string values of keys.")
def mget(call: CommandCall, keys: Keys) -> object:
    strings = [key for key in dict.fromkeys(call.arguments[1:]) if keys.kind(key) == STRING]
    if sum([len(String(keys, key)) for key in strings if keys.is_long_string(key)]) > REPLY_BYTES_MAX:
        raise ErrorReply(TOO_MANY_BYTES)
    found = {key: keys.string(key) for key in strings}
    values = [found.get(key) for key in call.arguments[1:]]
    if sum([len(value) for value in values if value]) > REPLY_BYTES_MAX:
        raise ErrorReply(TOO_MANY_BYTES)
    return values


@_string("strlen", 2, "readonly fast", ONE_KEY, summary="Returns the length of a string value.")
def strlen(call: CommandCall, keys: Keys) -> object:
    return len(String(keys, call.arguments[1]))


@_string("getrange", 4, "readonly", ONE_KEY, summary="Returns a substring of the value of a key.")
@_string("substr", 4, "readonly", ONE_KEY, summary="Returns a substring. Old name of GETRANGE.")
def getrange(call: CommandCall, keys: Keys) -> object:
    start, end = map(integer, call.arguments[2:])
    text = String(keys, call.arguments[1])
    return text.read(*byte_range(start, end, len(text)))


@_string(
    "getex", -2, "write fast lookup", ONE_KEY, summary="Returns the string value of a key, and sets its expiry time."
)
def getex(call: CommandCall, keys: Keys) -> object:
    key = call.arguments[1]
    persists, expiry = options_of(call.arguments[2:], (b"PERSIST",))
    value = keys.string(key)
    if value is not None and expiry:
        at_ms = option_ms("getex", *expiry, keys.now_ms)
        keys.expire(key, at_ms)
        keys.notify("expire" if at_ms > keys.now_ms else "del", key)
    elif persists and keys.expires_at_us(key):
        keys.expire(key, None)
        keys.notify("persist", key)
    return value


@_string("set", -3, "write denyoom overwrites", ONE_KEY, summary="Sets the string value of a key.")
def set_(call: CommandCall, keys: Keys) -> object:
    _, key, value, *words = call.arguments
    flags, expiry = options_of(words, SET_FLAGS)
    at_ms = option_ms("set", *expiry, keys.now_ms) if expiry else None
    before = keys.string(key) if b"GET" in flags else None
    if (b"NX" in flags and keys.kind(key)) or (b"XX" in flags and not keys.kind(key)):
        return before
    if b"KEEPTTL" in flags:
        keys.change_string(key, value)
        keys.notify("set", key)
    else:
        _set(keys, key, value, at_ms)
    return before if b"GET" in flags else OK


@_string("setex", 4, "write denyoom overwrites", ONE_KEY, summary="Sets a string value that expires in seconds.")
@_string("psetex", 4, "write denyoom overwrites", ONE_KEY, summary="Sets a string value that expires in milliseconds.")
def setex(call: CommandCall, keys: Keys) -> object:
    _set(keys, call.arguments[1], call.arguments[3], setex_ms(call, keys.now_ms))
    return OK


@_string("mset", -3, "write denyoom divisible overwrites", _KEYS_AND_VALUES, summary="Sets the string values of keys.")
def mset(call: CommandCall, keys: Keys) -> object:
    pairs = pairs_of(call, 1)
    for key, value in pairs:
        keys.check_string(key, value)
    for key, value in pairs:
        _set(keys, key, value)
    return OK


@_string("setnx", 3, "write denyoom fast", ONE_KEY, summary="Sets the value of a key that does not exist.")
@_string("msetnx", -3, "write denyoom", _KEYS_AND_VALUES, summary="Sets the values of keys if none of them exists.")
def msetnx(call: CommandCall, keys: Keys) -> object:
    if any(keys.kind(key) for key, _ in pairs_of(call, 1)):
        return 0
    mset(call, keys)
    return 1


@_string("getset", 3, "write denyoom fast lookup", ONE_KEY, summary="Sets a value, and returns the old one.")
def getset(call: CommandCall, keys: Keys) -> object:
    _, key, value = call.arguments
    before = keys.string(key)
    _set(keys, key, value)
    return before


@_string("getdel", 2, "write fast lookup", ONE_KEY, summary="Deletes a key, and returns its value.")
def getdel(call: CommandCall, keys: Keys) -> object:
    key = call.arguments[1]
    before = keys.string(key)
    if keys.delete(key):
        keys.notify("del", key)
    return before


@_string("append", 3, "write denyoom fast", ONE_KEY, summary="Appends to the value of a key.")
def append(call: CommandCall, keys: Keys) -> object:
    _, key, more = call.arguments
    text = String(keys, key)
    text.write(len(text), more)
    text.save()
    keys.notify("append", key)
    return len(text)


@_string("setrange", 4, "write denyoom", ONE_KEY, summary="Overwrites a part of a value.")
def setrange(call: CommandCall, keys: Keys) -> object:
    _, key, word, part = call.arguments
    offset = integer(word)
    if offset < 0:
        raise ErrorReply("ERR offset is out of range")
    text = String(keys, key)
    if part:
        text.write(offset, part)
        text.save()
        keys.notify("setrange", key)
    return len(text)


def checked_sum(number: int, by: int) -> int:
    """Return the sum. Raises ErrorReply if it does not fit into 64 bits."""
    if not -_INTEGER_MAX - 1 <= number + by <= _INTEGER_MAX:
        raise ErrorReply("ERR increment or decrement would overflow")
    return number + by


def as_float(word: bytes, error: str = NOT_A_FLOAT, if_infinite: str = _INFINITE_SUM) -> Decimal:
    """Return a finite number. Raises ErrorReply."""
    try:
        if not word or len(word) > _FLOAT_BYTES_MAX or word != word.strip() or b"_" in word:
            raise ErrorReply(error)
        number = Decimal(word.decode("ascii"))
    except InvalidOperation, UnicodeDecodeError:
        raise ErrorReply(error) from None
    if not number.is_finite():
        raise ErrorReply(error if number.is_nan() else if_infinite)
    if abs(number.adjusted()) > 4 * _FLOAT_BYTES_MAX:
        raise ErrorReply(error)
    return number


def float_words(before: Decimal, by: Decimal) -> bytes:
    """Return the sum in Redis's format."""
    text = format(_FLOATS.add(before, by), "f")
    if "." in text:
        text = text.rstrip("0").rstrip(".")
    return b"0" if text in ("-0", "") else text.encode()


@_counter("incr", 2, summary="Increments the integer value by one.")
@_counter("decr", 2, summary="Decrements the integer value by one.")
@_counter("incrby", 3, summary="Increments the integer value of a key.")
@_counter("decrby", 3, summary="Decrements the integer value of a key.")
def incrby(call: CommandCall, keys: Keys) -> object:
    _, key, *words = call.arguments
    by = (integer(words[0]) if words else 1) * (-1 if call.command.name.startswith("decr") else 1)
    if by > _INTEGER_MAX:
        raise ErrorReply("ERR decrement would overflow")
    before = keys.string(key)
    total = checked_sum(0 if before is None else integer(before), by)
    keys.change_string(key, b"%d" % total)
    keys.notify("incrby", key)
    return total


@_counter("incrbyfloat", 3, summary="Increments the floating point value.")
def incrbyfloat(call: CommandCall, keys: Keys) -> object:
    _, key, word = call.arguments
    before = keys.string(key)
    total = float_words(as_float(b"0" if before is None else before), as_float(word))
    keys.change_string(key, total)
    keys.notify("incrbyfloat", key)
    return total
