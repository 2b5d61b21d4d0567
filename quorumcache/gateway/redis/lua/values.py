"""Converts between Lua values and the words and replies of commands, as Redis does.

Numbers become integers, and false and nil become null. A table with the field `err` or `ok` becomes an error or a
status. Any other table becomes an array, up to its first nil.
"""

from __future__ import annotations

from collections.abc import Callable
from io import BytesIO
from typing import Any, Final

from quorumcache.client.redis_data.errors import Fault
from quorumcache.gateway.redis.protocol.encoding import encode

#: The limits of everything that leaves Lua at once, such as a script's result. Lua's memory limit is not enough,
#: because a table can refer to the same value many times.
LUA_ITEMS_MAX: Final = 1 << 20
LUA_VALUE_BYTES_MAX: Final = 64 << 20
NESTING_MAX: Final = 100

#: A function of a library for scripts. It takes Lua values and returns its results. Lists and dicts become tables.
Function = Callable[..., list[Any]]


class ScriptError(Exception):
    """A library function refuses its arguments. The script can catch this error with `pcall`."""


class Budget:
    """Counts the items and bytes that leave Lua at once."""

    def __init__(self) -> None:
        self._items = self._bytes = 0

    def spend(self, value: Any, key: Any = None) -> None:
        """Count one item. Raises ScriptError beyond the limits."""
        self._items += 1
        self._bytes += (len(value) if type(value) is bytes else 0) + (len(key) if type(key) is bytes else 0)
        if self._items > LUA_ITEMS_MAX or self._bytes > LUA_VALUE_BYTES_MAX:
            raise ScriptError(f"a value has at most {LUA_ITEMS_MAX} items and {LUA_VALUE_BYTES_MAX >> 20} MiB here")


def number_of(value: Any) -> float:
    """Return an argument as a number. Like Lua, accept a string that has one."""
    if type(value) not in (int, float, bytes):
        raise ScriptError("bad argument (number expected)")
    try:
        return float.fromhex(value.decode()) if type(value) is bytes and b"x" in value.lower() else float(value)
    except (ValueError, OverflowError):
        raise ScriptError("bad argument (number expected, got string)") from None


def string_of(value: Any) -> bytes:
    """Return an argument as a string. Like Lua, accept a number."""
    if type(value) in (int, float):
        return b"%.14g" % value
    if type(value) is not bytes:
        raise ScriptError("bad argument (string expected)")
    return value


def fields_of(value: Any, budget: Budget) -> dict[Any, Any] | None:
    """Return the content of a Lua table, or None for another type.

    This calls no metamethods, because the time limit cannot interrupt them here.
    """
    if type(value).__name__ != "_LuaTable":
        return None
    fields = {}
    for key, item in value.items():
        budget.spend(item, key)
        fields[key] = item
    return fields


def word_of(value: Any) -> bytes:
    """Return an argument of `redis.call` as a word of the command. Raises Fault."""
    if type(value) is bytes:
        return value
    if type(value) is int:
        return b"%d" % value
    if type(value) is float:
        return b"%.17g" % value
    raise Fault("ERR Lua redis lib command arguments must be strings or integers")


def seen_by_script(reply: Any) -> Any:
    """Return a command's reply as a script sees it. A script is a client that speaks RESP2."""
    if type(reply) is bytes or type(reply) is int:
        return reply
    out: list[bytes] = []
    encode(out, reply, False)
    return _decode(BytesIO(b"".join(out)))


def _decode(stream: BytesIO) -> Any:
    kind, line = stream.read(1), stream.readline()[:-2]
    if kind in b"+-":
        return {b"ok" if kind == b"+" else b"err": line}
    number = int(line)
    if kind == b":":
        return number
    if number < 0:
        return False
    return stream.read(number + 2)[:-2] if kind == b"$" else [_decode(stream) for _ in range(number)]


def reply_of(value: Any, budget: Budget, depth: int = 0) -> Any:
    """Return a script's result as a reply. Raises ScriptError if it is too large."""
    if type(value) is bytes:
        return value
    if value is True or type(value) in (int, float):
        return int(value) if abs(value) < 1 << 63 else -(1 << 63)
    fields = fields_of(value, budget)
    if fields is None:
        return None
    if depth > NESTING_MAX:
        raise ScriptError("reached lua stack limit")
    if type(error := fields.get(b"err")) is bytes:
        return Fault(error.decode("utf-8", "backslashreplace"))
    if type(status := fields.get(b"ok")) is bytes:
        return status.decode("utf-8", "backslashreplace")
    if type(fields.get(b"double")) in (int, float):
        return float(fields[b"double"])
    items: list[Any] = []
    while (item := fields.get(len(items) + 1)) is not None:
        items.append(reply_of(item, budget, depth + 1))
    return items
