"""Runs one script in a Lua interpreter of its own. This module needs the extra `scripts`."""

from collections.abc import Callable
from functools import lru_cache
from hashlib import sha1
from typing import Any, Final, NamedTuple

from lupa import lua51

from quorumcache.gateway.lua_worker import bit, cjson, cmsgpack, registration, sandbox, structs, unused, varargs
from quorumcache.gateway.lua_worker.messages import Command, Compile, Done, Failed, Run
from quorumcache.gateway.lua_worker.values import (
    LUA_VALUE_BYTES_MAX,
    NESTING_MAX,
    Function,
    ScriptError,
    TransferBudget,
    result_of,
    string_of,
    word_of,
)

LUA_MEMORY_BYTES_MAX: Final = 64 << 20
_OUT_OF_MEMORY: Final = f"ERR the script needs more than {LUA_MEMORY_BYTES_MAX >> 20} MiB"
#: The limits of the commands that are deferred at one time.
_DEFERRED_MAX: Final = 100
_DEFERRED_BYTES_MAX: Final = 1 << 20
#: The memory that a word takes besides its bytes.
_WORD_BYTES: Final = 40
#: The names of chunks, which error messages show.
_SCRIPT_CHUNK: Final = b"@user_script"
_LIBRARY_CHUNK: Final = b"@user_function"
#: The chunk's name is an argument, so the collector cannot free it during the parse (CVE-2025-49844).
_COMPILER: Final = b"local code, problem = loadstring(...) return code and string.dump(code), problem"
_LIBRARIES: Final[dict[bytes, dict[bytes, Function]]] = {
    b"bit": bit.BIT_FUNCTIONS,
    b"cmsgpack": cmsgpack.CMSGPACK_FUNCTIONS,
    b"struct": structs.STRUCT_FUNCTIONS,
    b"sandbox": {
        b"names": lambda library: [list(_LIBRARIES[library])],
        b"cjson": lambda: [_CJSON, cjson.DEPTH_MAX],
    },
}


class _Script(NamedTuple):
    bytecode: bytes
    #: Whether the bytecode has the form of `varargs.padded`.
    is_padded: bool
    unused_lines: bytes


class Stopped(Exception):
    """The gateway has ended the script."""


class Interpreter:
    """The interpreter for one run. `ask` returns the reply to a command, or raises Stopped.

    The memory limit holds only while Lua code runs. If it stopped an allocation by Python, Lua would panic.
    """

    def __init__(self, ask: Callable[[Command], Any]) -> None:
        self._ask = ask
        self._resp3 = False
        self._deferred: list[tuple[list[bytes], int]] = []
        self._deferred_bytes = 0
        self._stopped_by: Exception | None = None
        own: dict[bytes, Function] = {
            b"call": self._call,
            b"defer": self._defer,
            b"setresp": self._set_protocol,
            b"sha1hex": _sha1hex,
        }
        self._libraries = {**_LIBRARIES, b"redis": own}
        self._lua = _runtime()
        self._start = self._lua.compile(_PRELUDE)(self._host)

    def close(self) -> None:
        """Free the interpreter's memory at once, by breaking the cycles of references."""
        vars(self).clear()

    def seed(self, number: int) -> None:
        """Seed `math.random`. Its state belongs to the process, and outlives this interpreter."""
        self._lua.execute(b"math.randomseed(%d)" % number)

    def obey(self, order: Compile | Run) -> Done | Failed | None:
        """Compile or run a script, and return the message for the gateway. Return None if the gateway stopped it."""
        try:
            script = _compiled(
                order.source, _LIBRARY_CHUNK if type(order) is Run and order.function is not None else _SCRIPT_CHUNK
            )
            report = self._run(script, order) if type(order) is Run else Done(None)
        except Stopped:
            return None
        except MemoryError:
            report = Failed(_OUT_OF_MEMORY)
        except (lua51.LuaError, ScriptError) as error:
            report = Failed(f"ERR {error}")
        except Exception as bug:  # noqa: BLE001 - the worker has no log, so the error reply has to name the bug
            report = Failed(f"ERR the Lua worker has a bug: {bug!r}")
        report.deferred = self._deferred
        return report

    def _run(self, script: _Script, order: Run) -> Done | Failed:
        lua = self._lua
        version = order.redis_version.encode(), int.from_bytes(map(int, order.redis_version.split(".")))
        keys = lua.table_from(order.keys)
        argv = lua.table_from(order.argv)
        library = () if order.function is None else (_REGISTRATION_CODE, order.function or None)
        lua.set_max_memory(LUA_MEMORY_BYTES_MAX)
        try:
            is_good, result, line = self._start(*script, keys, argv, *version, *library)
        finally:
            lua.set_max_memory(0)
            if self._stopped_by is not None:
                raise self._stopped_by
        if is_good:
            return Done(result_of(result, TransferBudget(), self._resp3))
        text = result.decode("utf-8", "backslashreplace")
        return Failed(_OUT_OF_MEMORY if text == "ERR not enough memory" else text, line)

    def _call(self, line: int, *arguments: Any) -> list[Any]:
        """Return the reply to a command. If `line` is not 0, the command may be deferred, and then has no reply."""
        words = [word for word in map(word_of, arguments) if word is not None]
        if len(words) < len(arguments):
            return [{b"err": b"ERR Lua redis lib command arguments must be strings or integers"}]
        self._deferred_bytes += sum(map(len, words))
        if line and len(self._deferred) < _DEFERRED_MAX and self._deferred_bytes <= _DEFERRED_BYTES_MAX:
            self._deferred.append((words, line))
            return []
        deferred = self._deferred
        self._deferred = []
        self._deferred_bytes = 0
        return [self._ask(Command(words, self._resp3, deferred=deferred))]

    def _defer(self, line: int, *arguments: Any) -> list[Any]:
        """Defer a joined command (sandbox.py), even beyond the limits. A `_call` or the script's end follows soon."""
        words = [word_of(each) or b"" for each in arguments]
        self._deferred.append((words, line))
        self._deferred_bytes += sum(map(len, words)) + _WORD_BYTES * len(words)
        return []

    def _set_protocol(self, *arguments: Any) -> list[Any]:
        if len(arguments) != 1:
            raise ScriptError("redis.setresp() requires one argument.")
        if arguments[0] not in (2, 3, b"2", b"3"):
            raise ScriptError("RESP version must be 2 or 3.")
        self._resp3 = int(arguments[0]) == 3
        return []

    def _host(self, library: bytes, name: bytes, count: int, table: Any) -> Any:
        lua = self._lua
        lua.set_max_memory(0)
        try:
            results = self._libraries[library][name](*_arguments_in(table, count))
            answer = self._to_lua(results, 0)
            answer[b"n"] = len(results)
            return answer
        except ScriptError as error:
            return lua.table_from({b"problem": str(error).encode()})
        except Exception as signal:  # noqa: BLE001 - `_run` raises it again, so that the script cannot catch it
            self._stopped_by = signal.with_traceback(None)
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


def _arguments_in(table: Any, count: int) -> list[Any]:
    """Return the first `count` items of a table. Raises ScriptError if they are too large."""
    arguments = [None] * count
    size = 0
    for place, value in table.items():
        arguments[place - 1] = value
        size += len(value) if type(value) is bytes else 0  # Python copies each argument, even if all are one string.
        if size > LUA_VALUE_BYTES_MAX:
            raise ScriptError(f"the arguments have more than {LUA_VALUE_BYTES_MAX} bytes")
    return arguments


def _sha1hex(*arguments: Any) -> list[Any]:
    if len(arguments) != 1:
        raise ScriptError("wrong number of arguments")
    return [sha1(string_of(arguments[0]), usedforsecurity=False).hexdigest().encode()]


@lru_cache(maxsize=256)
def _compiled(source: bytes, name: bytes) -> _Script:
    """Compile a script or a library. Raises ScriptError."""
    if source[:1] == b"\x1b":
        raise ScriptError("Error compiling script: bytecode is not allowed")
    source = b"--" + source if source.startswith(b"#!") else source
    bytecode = _bytecode_of(source, name)
    if (padded := varargs.padded(source)) is not None:
        bytecode = _bytecode_of(padded, name)
    lines = unused.lines_with_unused_results(bytecode)
    return _Script(unused.with_marked_statements(bytecode), padded is not None, lines)


def _bytecode_of(source: bytes, name: bytes) -> bytes:
    code, problem = _runtime().execute(_COMPILER, source, name)
    if code is None:
        what = "function" if name == _LIBRARY_CHUNK else "script (new function)"
        raise ScriptError(f"Error compiling {what}: {problem.decode('utf-8', 'backslashreplace')}")
    return bytes(code)


def _runtime() -> Any:
    return lua51.LuaRuntime(
        encoding=None, register_eval=False, register_builtins=False, attribute_filter=_no_attributes, max_memory=0
    )


def _no_attributes(_object: Any, name: Any, _is_setting: bool) -> Any:
    raise AttributeError(f"no {name!r} here")


_PRELUDE: Final = _bytecode_of(sandbox.PRELUDE, b"=sandbox")
_REGISTRATION_CODE: Final = _bytecode_of(registration.REGISTRATION, b"=registration")
_CJSON: Final[bytes] = _bytecode_of(cjson.SOURCE, b"=cjson")
