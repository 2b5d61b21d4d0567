"""Runs one script in a Lua interpreter of its own. This module needs the extra `scripts`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from lupa import lua51

from quorumcache.client.redis_data.errors import Fault
from quorumcache.gateway.redis.lua import bit, cjson, cmsgpack, patterns, sandbox, structs
from quorumcache.gateway.redis.lua.values import (
    LUA_VALUE_BYTES_MAX,
    NESTING_MAX,
    Budget,
    Function,
    ScriptError,
    reply_of,
)
from quorumcache.gateway.redis.protocol import REDIS_VERSION

LUA_MEMORY_BYTES_MAX: Final = 64 << 20
_OUT_OF_MEMORY: Final = f"ERR the script needs more than {LUA_MEMORY_BYTES_MAX >> 20} MiB"
_VERSION_IN_LUA: Final = REDIS_VERSION.encode(), int.from_bytes(map(int, REDIS_VERSION.split(".")))
_LIBRARIES: Final = {
    b"bit": bit.BIT_FUNCTIONS,
    b"cmsgpack": cmsgpack.CMSGPACK_FUNCTIONS,
    b"struct": structs.STRUCT_FUNCTIONS,
}
_COMPILER: Final = b"local code, problem = loadstring(...) return code and string.dump(code), problem"


class ScriptFailed(Exception):
    """A script ended with an error. The arguments are the error's text and its line."""


@lru_cache(maxsize=128)
def bytecode_of(source: bytes, name: bytes = b"@user_script") -> bytes:
    """Compile Lua code. Raises Fault."""
    if source[:1] == b"\x1b":
        raise Fault("ERR Error compiling script: bytecode is not allowed")
    code, problem = _runtime().execute(_COMPILER, b"--" + source if source.startswith(b"#!lua") else source, name)
    if code is None:
        raise Fault(f"ERR Error compiling script (new function): {problem.decode('utf-8', 'backslashreplace')}")
    return bytes(code)


_HELPERS: Final[dict[bytes, Function]] = {
    b"check_pattern": patterns.check,
    b"names": lambda library: [list(_LIBRARIES[library])],
    b"cjson": lambda: [bytecode_of(cjson.SOURCE, b"=cjson"), cjson.DEPTH_MAX],
}


class Interpreter:
    """The interpreter for one run. `functions` has `ask` and `sha1hex` for sandbox.py.

    The memory limit holds only while Lua code runs. If it stopped an allocation by Python, the process could crash.
    """

    def __init__(self, functions: Mapping[bytes, Function]) -> None:
        self._lua = _runtime()
        self._libraries = {**_LIBRARIES, b"sandbox": {**_HELPERS, **functions}}
        self._stopped_by: list[BaseException] = []

    def run(self, source: bytes, keys: Sequence[bytes], argv: Sequence[bytes], seconds: float) -> Any:
        """Return the script's result as a reply. Raises ScriptFailed, Fault, or the exception of a function."""
        lua = self._lua
        try:
            start = lua.compile(bytecode_of(sandbox.PRELUDE, b"=sandbox"))
            given = bytecode_of(source), lua.table_from(keys), lua.table_from(argv), seconds, LUA_VALUE_BYTES_MAX
            lua.set_max_memory(LUA_MEMORY_BYTES_MAX)
            is_good, result, line = start(self._host, *given, *_VERSION_IN_LUA)
            lua.set_max_memory(0)
            if is_good:
                return reply_of(result, Budget())
        except (lua51.LuaError, ScriptError) as error:
            if not self._stopped_by:
                raise Fault(_OUT_OF_MEMORY if isinstance(error, MemoryError) else f"ERR {error}") from None
        finally:
            del self._lua  # The runtime refers to `_host`. Breaking this cycle frees its memory at once.
        if self._stopped_by:
            raise self._stopped_by.pop()
        text = result.decode("utf-8", "backslashreplace")
        raise ScriptFailed(_OUT_OF_MEMORY if text == "ERR not enough memory" else text, line)

    def _host(self, library: bytes, name: bytes, *arguments: Any) -> Any:
        lua = self._lua
        lua.set_max_memory(0)
        try:
            results = self._libraries[library][name](*arguments)
            table = self._to_lua(results, 0)
            table[b"n"] = len(results)
            return table
        except ScriptError as error:
            return lua.table_from({b"problem": str(error).encode()})
        except BaseException as signal:  # noqa: BLE001 - `run` raises it again, so that the script cannot catch it
            self._stopped_by.append(signal)
            return None
        finally:
            lua.set_max_memory(LUA_MEMORY_BYTES_MAX)

    def _to_lua(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if kind in (bytes, float, bool) or value is None:
            return value
        if kind is int:
            return float(value)
        if depth > NESTING_MAX:
            raise ScriptError("reached lua stack limit")
        if kind is list:
            return self._lua.table_from([self._to_lua(item, depth + 1) for item in value])
        # Lua has no nil or NaN as a key, and no type for MessagePack's extensions.
        if kind is not dict or any(key is None or key != key for key in value):
            raise ScriptError("Bad data format in input.")
        return self._lua.table_from({self._to_lua(k, depth): self._to_lua(v, depth + 1) for k, v in value.items()})


def _runtime() -> Any:
    return lua51.LuaRuntime(
        encoding=None, register_eval=False, register_builtins=False, attribute_filter=_no_attributes, max_memory=0
    )


def _no_attributes(_object: Any, name: Any, _is_setting: bool) -> Any:
    raise AttributeError(f"no {name!r} here")
