"""EVAL and SCRIPT. A script is one atomic command, and may use any keys. lua/runner.py runs its code."""

from collections.abc import Callable, Container
from functools import partial
from typing import Any, Final

from quorumcache.gateway.redis.commands.pubsub import publish_after
from quorumcache.gateway.redis.commands.renaming import database_of
from quorumcache.gateway.redis.execution.jobs import run_inside
from quorumcache.gateway.redis.execution.table import CommandCall, atomic, command, counted_keys, find
from quorumcache.gateway.redis.lua.runner import Ask
from quorumcache.gateway.redis.lua.shebang import NO_WRITES, flags_of
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.numbers import (
    integer,
)
from quorumcache.gateway.redis.protocol.unavailable import ScriptResult
from quorumcache.redis_store.database import needs_exact_fields
from quorumcache.redis_store.errors import ErrorReply, unknown_subcommand, wrong_arguments
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.whole_values import HASH, SET

#: The reply to SCRIPT KILL. The gateway takes no command while a script runs.
NOT_BUSY: Final = "NOTBUSY No scripts in execution right now."
_script: Final = partial(atomic, arity=-3, keys=counted_keys(2), group="scripting")


@_script("eval", flags="write no_script", summary="Runs a script.")
@_script("eval_ro", flags="readonly no_script", summary="Runs a script that only reads.")
@_script("evalsha", flags="write no_script", summary="Runs a loaded script.")
@_script("evalsha_ro", flags="readonly no_script", summary="Runs a loaded script that only reads.")
def eval_(call: CommandCall, keys: Keys) -> object:
    check_enabled(call)
    gateway = call.session.gateway
    source = call.arguments[1]
    names, arguments = keys_and_arguments(call, integer(call.arguments[2]))
    if call.command.name.startswith("evalsha"):
        source = gateway.scripts.get(source)
    else:
        gateway.scripts.load(source)
    return run_script(call, keys, flags_of(source), partial(gateway.lua.run, source, names, arguments))


def keys_and_arguments(call: CommandCall, count: int) -> tuple[list[bytes], list[bytes]]:
    """Return the `count` keys of EVAL or FCALL, and the other arguments."""
    words = call.arguments[3:]
    if count < 0:
        raise ErrorReply("ERR Number of keys can't be negative")
    if count > len(words):
        raise ErrorReply("ERR Number of keys can't be greater than number of args")
    return words[:count], words[count:]


def run_script(call: CommandCall, keys: Keys, flags: Container[bytes] | None, run: Callable[[Ask], Any]) -> Any:
    """Return the result of a script or function with these flags. If it fails, undo its changes."""
    if flags is not None and NO_WRITES not in flags and not call.command.is_write:
        raise ErrorReply("ERR Can not execute a script with write flag using *_ro command.")
    commands = _Commands(call, keys, call.command.is_write and NO_WRITES not in (flags or ()))
    undo = keys.view.checkpoint()
    try:
        result = run(commands.answer)
    except ErrorReply:
        undo()
        raise
    return ScriptResult(str(result)) if isinstance(result, ErrorReply) else result


@command("script", -2, "no_script", group="scripting", summary="Manages loaded scripts: LOAD, EXISTS, FLUSH.")
def script(call: CommandCall) -> object:
    check_enabled(call)
    scripts = call.session.gateway.scripts
    words = call.arguments[2:]
    what = call.arguments[1].upper()
    if what == b"LOAD":
        if len(words) != 1:
            raise wrong_arguments("script|load")
        return scripts.load(words[0])
    if what == b"EXISTS":
        if not words:
            raise wrong_arguments("script|exists")
        return [int(word in scripts) for word in words]
    if what == b"FLUSH":
        if [word.upper() for word in words] not in ([], [b"ASYNC"], [b"SYNC"]):
            raise ErrorReply("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
        scripts.clear()
        return OK
    if what == b"KILL" and not words:
        raise ErrorReply(NOT_BUSY)
    raise unknown_subcommand("SCRIPT", call.arguments[1])


def check_enabled(call: CommandCall) -> None:
    """Raise ErrorReply if the gateway runs no Lua code."""
    if not call.session.gateway.settings.scripts:
        raise ErrorReply("ERR scripts are turned off: start the gateway without --no-scripts")


class _Commands:
    """Runs the commands of one script."""

    def __init__(self, script: CommandCall, keys: Keys, may_write: bool) -> None:
        self._script = script
        self._may_write = may_write
        self._keys = keys

    def answer(self, words: list[bytes]) -> Any:
        """Return the reply to a command. Raises ErrorReply and NotLoaded."""
        call = self._call_of(words)
        keys = self._keys
        session = call.session
        found = call.command
        if session.is_observed:
            keys.after_commit(partial(session.ran_in_script, words))
        if found.name == "select":
            self._keys = keys.of(database_of(call, words[1]))
            return OK
        if found.group == "pubsub":
            return publish_after(call, keys.after_commit)
        if keys.database.is_by_fields and found.is_write and found.group in (HASH, SET):
            raise needs_exact_fields(f"{found.name.upper()} in a script")
        if found.atomic is not None:
            return run_inside(call, keys)
        return found.run(call)

    def _call_of(self, words: list[bytes]) -> CommandCall:
        if not words:
            raise ErrorReply("ERR Please specify at least one argument for this redis lib call")
        found = find(words[0])
        if found is None:
            raise ErrorReply("ERR Unknown Redis command called from script")
        if found.check(words):
            raise ErrorReply("ERR Wrong number of args calling Redis command from script")
        if "no_script" in found.flags or (found.atomic is None and "in_scripts" not in found.flags):
            raise ErrorReply("ERR This Redis command is not allowed from script")
        if found.is_write and not self._may_write:
            raise ErrorReply("ERR Write commands are not allowed from read-only scripts.")
        return CommandCall(found, words, self._script.session, self._keys.database)
