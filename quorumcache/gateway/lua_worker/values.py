"""Converts Lua values into the arguments of library functions, the words of commands, and a script's result."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

#: The limits of everything that leaves Lua at once, such as a script's result. Lua's memory limit is not enough,
#: because a table can refer to the same value many times.
LUA_ITEMS_MAX: Final = 1 << 20
LUA_VALUE_BYTES_MAX: Final = 64 << 20
NESTING_MAX: Final = 100

#: A function of a library for scripts. It takes Lua values and returns its results. Lists and dicts become tables.
Function = Callable[..., list[Any]]


class ScriptError(Exception):
    """A library function refuses its arguments. The script can catch this error with `pcall`."""


class TransferBudget:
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
    except ValueError, OverflowError:
        raise ScriptError("bad argument (number expected, got string)") from None


def string_of(value: Any) -> bytes:
    """Return an argument as a string. Like Lua, accept a number."""
    if type(value) in (int, float):
        return b"%.14g" % value
    if type(value) is not bytes:
        raise ScriptError("bad argument (string expected)")
    return value


def pairs_of(value: Any, budget: TransferBudget) -> list[tuple[Any, Any]] | None:
    """Return the keys and values of a Lua table, or None for another type. As in Redis, no metamethod is called."""
    if type(value).__name__ != "_LuaTable":
        return None
    pairs = []
    for key, item in value.items():
        budget.spend(item, key)
        pairs.append((key, item))
    return pairs


def word_of(value: Any) -> bytes | None:
    """Return an argument of `redis.call` as a word of the command, or None if it is no string or number."""
    if type(value) is bytes:
        return value
    if type(value) is int:
        return b"%d" % value
    return b"%.17g" % value if type(value) is float else None


def result_of(value: Any, budget: TransferBudget, resp3: bool, depth: int = 0) -> Any:
    """Return a script's result by Redis's rules. `resp3` says whether the script has called `redis.setresp(3)`.

    A table becomes a list, up to its first nil. But a table with a field such as `err` or `map` becomes a dict with
    only that field. Raises ScriptError if the result is too large.
    """
    if type(value) is bytes:
        return value
    if type(value) is bool:
        return value if resp3 else int(value) or None
    if type(value) in (int, float):
        return int(value) if abs(value) < 1 << 63 else -(1 << 63)
    if (pairs := pairs_of(value, budget)) is None:
        return None
    fields = {key: item for key, item in pairs if type(key) in (bytes, int)}
    if depth > NESTING_MAX:
        raise ScriptError("reached lua stack limit")
    for name in ("err", "ok"):
        if type(text := fields.get(name.encode())) is bytes:
            return {name: text}
    if type(fields.get(b"double")) in (int, float):
        return float(fields[b"double"])
    if type(digits := fields.get(b"big_number")) is bytes:
        return {"big_number": digits}
    verbatim = dict(pairs_of(fields.get(b"verbatim_string"), budget) or ())
    if type(verbatim.get(b"format")) is type(verbatim.get(b"string")) is bytes:
        return {"verbatim_string": [verbatim[b"format"], verbatim[b"string"]]}
    inner = partial(result_of, budget=budget, resp3=resp3, depth=depth + 1)
    if (pairs := pairs_of(fields.get(b"map"), budget)) is not None:
        return {"map": [inner(each) for pair in pairs for each in pair]}
    if (pairs := pairs_of(fields.get(b"set"), budget)) is not None:
        return {"set": [inner(member) for member, _ in pairs]}
    items: list[Any] = []
    while (item := fields.get(len(items) + 1)) is not None:
        items.append(inner(item))
    return items
