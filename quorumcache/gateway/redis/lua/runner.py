"""Runs scripts in the Lua worker. It starts a worker for the first script, and another one if that is lost.

Replies become Lua's values, and a script's result becomes a reply, as in Redis.
"""

import logging
from collections.abc import Callable
from hashlib import sha1
from io import BytesIO
from typing import Any, Final

from quorumcache.gateway.lua_worker.messages import Command, Compile, Done, Failed, Reply, Run, Stop
from quorumcache.gateway.redis.lua.process import PATIENCE_S, LuaProcess, OutOfTime, WorkerLost
from quorumcache.gateway.redis.protocol import REDIS_VERSION
from quorumcache.gateway.redis.protocol.encoding import BigNumber, MapReply, SetReply, Verbatim, encode
from quorumcache.redis_store.errors import ErrorReply, shown

#: The worker allows 100 levels. The gateway does not rely on that, because it encodes replies by recursion.
_DEPTH_MAX: Final = 128

#: After so many scripts have used all their time in one loop iteration, other clients have to be served.
_OVERRUNS_MAX: Final = 2
_STOPPING: Final = "the gateway is stopping"
_LOG: Final = logging.getLogger(__name__)

#: Runs a command for a script: takes its words, and returns its reply. It may return or raise an ErrorReply.
Ask = Callable[[list[bytes]], Any]


def seen_by_script(reply: Any, resp3: bool) -> Any:
    """Return a command's reply as a script sees it. A script is a client that speaks RESP2, unless it chose RESP3."""
    if type(reply) is bytes or type(reply) is int:
        return reply
    out: list[bytes] = []
    encode(out, reply, resp3)
    return _decode(BytesIO(b"".join(out)))


def _decode(stream: BytesIO) -> Any:
    kind = stream.read(1)
    line = stream.readline()[:-2]
    match kind:
        case b"$":
            return line != b"-1" and stream.read(int(line) + 2)[:-2]
        case b"*":
            return line != b"-1" and [_decode(stream) for _ in range(int(line))]
        case b":":
            return int(line)
        case b"+" | b"-":
            return {b"ok" if kind == b"+" else b"err": line}
        case b",":
            return {b"double": float(line)}
        case b"#":
            return line == b"t"
        case b"%":
            return {b"map": {_decode(stream): _decode(stream) for _ in range(int(line))}}
        case b"~":
            return {b"set": {_decode(stream): True for _ in range(int(line))}}
    assert kind == b"_", f"no command replies with {kind!r}"
    return None


def reply_of(value: Any, depth: int = 0) -> Any:
    """Return the result of `result_of` in lua_worker/values.py as a reply. Raises WorkerLost if it is invalid."""
    if value is None or type(value) in (bytes, int, float, bool):
        return value
    match value if depth < _DEPTH_MAX else None:
        case list():
            return [reply_of(item, depth + 1) for item in value]
        case {"err": bytes(text)}:
            return ErrorReply(text.decode("utf-8", "backslashreplace"))
        case {"ok": bytes(text)}:
            return text.decode("utf-8", "backslashreplace")
        case {"big_number": bytes(digits)}:
            return BigNumber(digits.replace(b"\r", b" ").replace(b"\n", b" "))
        case {"verbatim_string": [bytes(form), bytes(text)]}:
            return Verbatim(form[:3].ljust(3), text)
        case {"map": list(items)} if len(items) % 2 == 0:
            return MapReply(reply_of(items, depth))
        case {"set": list(items)}:
            return SetReply(reply_of(items, depth))
    raise WorkerLost("the Lua worker sent an invalid result")


def sha_of(source: bytes) -> bytes:
    """Return the name by which clients call a script: its SHA-1 in lower-case hex."""
    return sha1(source, usedforsecurity=False).hexdigest().encode()


class ScriptRunner:
    """Gives each run `script_s_max` seconds. `call_soon` calls a function in the next loop iteration."""

    def __init__(self, script_s_max: float, call_soon: Callable[[Callable[[], None]], object]) -> None:
        self._script_s_max = script_s_max
        self._call_soon = call_soon
        self._overruns = 0
        self._is_stopping = False
        #: None until the first script, and after a worker was lost.
        self.process: LuaProcess | None = None
        #: Called regularly during a run, while the event loop stands still.
        self.meanwhile: Callable[[], None] = lambda: None

    def compile(self, source: bytes) -> None:
        """Raise ErrorReply if a script is not valid Lua."""
        self._result_of(Compile(source), _refuse)

    def run(self, source: bytes, keys: list[bytes], argv: list[bytes], ask: Ask) -> Any:
        """Run a script and return its result as a reply, which may be an ErrorReply. `ask` runs its commands.

        Raises ErrorReply if the script fails, or needs too much time or memory. Any other exception of `ask` ends the
        script, even inside `pcall`, and is raised again here.
        """
        return self._result_of(Run(source, keys, argv, REDIS_VERSION), ask)

    def register(self, library: bytes) -> Any:
        """Run the code of a library. Return the name, description and flags of each function. Raises ErrorReply."""
        return self._result_of(Run(library, [], [], REDIS_VERSION, b""), _refuse)

    def call(self, library: bytes, function: bytes, keys: list[bytes], argv: list[bytes], ask: Ask) -> Any:
        """Do the same as `run` for a function of a library."""
        return self._result_of(Run(library, keys, argv, REDIS_VERSION, function), ask)

    def interrupt(self) -> None:
        """Let the running script fail, and all later ones. A signal handler may call this."""
        self._is_stopping = True
        if self.process is not None:
            self.process.interruption = _STOPPING

    def close(self) -> None:
        """End the worker, and refuse all later scripts."""
        self.interrupt()
        self._discard()

    def _result_of(self, order: Compile | Run, ask: Ask) -> Any:
        if self._is_stopping:
            raise ErrorReply(f"UNAVAILABLE {_STOPPING}. The script changed nothing")
        if self._overruns >= _OVERRUNS_MAX:
            raise ErrorReply("BUSY the scripts before this one used all their time. This one did not run: try again")
        try:
            report = _converse(self._ready(), order, ask, self._script_s_max)
            if isinstance(report, Done):
                return reply_of(report.value)
        except WorkerLost as lost:
            self._discard()
            _LOG.warning("script %s failed, and its Lua worker is replaced: %s", _name_of(order), lost)
            if isinstance(lost, OutOfTime):
                self._overruns += 1
                self._call_soon(self._forget_overruns)
            raise ErrorReply(f"ERR {lost}. The script changed nothing. script: {_name_of(order)}") from None
        if report.line is None:
            raise ErrorReply(report.text)
        function = order.function if isinstance(order, Run) else None
        if function == b"":
            raise ErrorReply(f"ERR Error registering functions: {report.text}")
        chunk = "user_function" if function else "user_script"
        raise ErrorReply(f"{report.text} script: {_name_of(order)}, on @{chunk}:{report.line}.")

    def _ready(self) -> LuaProcess:
        """Return a worker that waits for a script. Raises ErrorReply and WorkerLost."""
        if self.process is not None and self.process.is_idle and self.process.is_alive:
            return self.process
        self._discard()
        try:
            self.process = LuaProcess()
        except OSError as problem:
            raise ErrorReply(f"ERR the gateway cannot start its Lua worker: {problem}") from None
        self.process.meanwhile = self.meanwhile
        if self._is_stopping:
            raise WorkerLost(_STOPPING)
        self.process.allow(PATIENCE_S)
        if isinstance(greeting := self.process.receive(), Failed):
            self._discard()
            raise ErrorReply(greeting.text)
        return self.process

    def _discard(self) -> None:
        process = self.process
        self.process = None
        if process is not None:
            process.kill()

    def _forget_overruns(self) -> None:
        self._overruns = 0


def _name_of(order: Compile | Run) -> str:
    return shown((isinstance(order, Run) and order.function) or sha_of(order.source))


def _converse(process: LuaProcess, order: Compile | Run, ask: Ask, seconds: float) -> Done | Failed:
    """Send an order, and answer the script's commands until it ends."""
    process.allow(seconds)
    process.send(order)
    while True:
        report = process.receive()
        try:
            outcome = _run_deferred(process, report.deferred, ask) or report
            if not isinstance(outcome, Command):
                break
            seen = seen_by_script(_reply_to(outcome.words, ask), outcome.resp3)
        except Exception:
            _end_run(process, report)
            raise
        process.send(Reply(seen))
    _end_run(process, report)
    return outcome


def _run_deferred(process: LuaProcess, commands: list[tuple[list[bytes], int]], ask: Ask) -> Failed | None:
    """Run commands whose replies the script ignores. Stop at the first error, and return it as the script's failure."""
    for words, line in commands:
        if isinstance(reply := _reply_to(words, ask), ErrorReply):
            return Failed(str(reply), line)
        process.check()
    return None


def _reply_to(words: list[bytes], ask: Ask) -> Any:
    try:
        return ask(words)
    except ErrorReply as error:
        return error.as_reply()


def _end_run(process: LuaProcess, last: Command | Done | Failed) -> None:
    if isinstance(last, Command):
        process.send(Stop())
    process.is_idle = True


def _refuse(_words: list[bytes]) -> None:
    raise WorkerLost("the Lua worker sent a command while it should only load code")
