"""FUNCTION and FCALL. A function runs like a script (scripts.py), but its library is stored in the cluster."""

from functools import partial
from typing import Final

import msgspec

from quorumcache.gateway.redis.commands.scripts import NOT_BUSY, check_enabled, keys_and_arguments, run_script
from quorumcache.gateway.redis.commands.streams import bad_options, subcommand
from quorumcache.gateway.redis.execution.table import CommandCall, atomic, counted_keys
from quorumcache.gateway.redis.lua.libraries import Function, Library
from quorumcache.gateway.redis.lua.scripting import check_size
from quorumcache.gateway.redis.lua.shebang import library_name_of
from quorumcache.gateway.redis.protocol.encoding import OK, SetReply
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.errors import MOVE_DATA, ErrorReply, shown
from quorumcache.redis_store.globs import Glob
from quorumcache.redis_store.keyspace.keys import Keys

_WORD_COUNTS: Final = {
    "load": -3,
    "delete": 3,
    "flush": -2,
    "list": -2,
    "stats": 2,
    "kill": 2,
    "dump": 2,
    "restore": -3,
}
_USAGE_LINES: Final = (
    "FUNCTION LOAD [REPLACE] code",
    "FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]",
    "FUNCTION DELETE library",
    "FUNCTION FLUSH [ASYNC|SYNC]",
    "FUNCTION STATS",
)
_command: Final = partial(atomic, group="scripting")


@_command("fcall", -3, "write no_script", counted_keys(2), summary="Calls a function.")
@_command("fcall_ro", -3, "readonly no_script", counted_keys(2), summary="Calls a function that only reads.")
def fcall(call: CommandCall, keys: Keys) -> object:
    check_enabled(call)
    gateway = call.session.gateway
    library, found = gateway.libraries.find(keys.view, call.arguments[1])
    names, arguments = keys_and_arguments(call, integer(call.arguments[2], "ERR Bad number of keys provided"))
    return run_script(call, keys, found.flags, partial(gateway.lua.call, library.source, found.name, names, arguments))


@_command("function", -2, "write no_script", summary="Manages function libraries: LOAD, LIST, DELETE, FLUSH, STATS.")
def function(call: CommandCall, keys: Keys) -> object:
    check_enabled(call)
    libraries = call.session.gateway.libraries
    words = call.arguments[2:]
    match subcommand(call, _WORD_COUNTS):
        case "load":
            return _load(call, keys)
        case "list":
            return _list(call, keys)
        case "delete":
            libraries.delete(keys.view, words[0])
        case "flush":
            if len(words) > 1:
                raise bad_options(call)
            if words and words[0].upper() not in (b"SYNC", b"ASYNC"):
                raise ErrorReply("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
            libraries.clear(keys.view)
        case "stats":
            counts = [len(entry.functions) for entry in libraries.index(keys.view).values()]
            engine = {b"libraries_count": len(counts), b"functions_count": sum(counts)}
            return {b"running_script": None, b"engines": {b"LUA": engine}}
        case "kill":
            raise ErrorReply(NOT_BUSY)
        case "help":
            return _USAGE_LINES
        case other:
            raise ErrorReply(f"ERR FUNCTION {other.upper()} is missing here: use LIST WITHCODE and LOAD. {MOVE_DATA}")
    return OK


def _load(call: CommandCall, keys: Keys) -> bytes:
    gateway, (*options, source) = call.session.gateway, call.arguments[2:]
    for option in options:
        if option.upper() != b"REPLACE":
            raise ErrorReply(f"ERR Unknown option given: {shown(option)}")
    check_size(source)
    name = library_name_of(source)
    if name in gateway.libraries.begin_change(keys.view, name) and not options:
        raise ErrorReply(f"ERR Library '{shown(name)}' already exists")
    functions = msgspec.convert(gateway.lua.register(source), list[Function])
    if not functions:
        raise ErrorReply("ERR No functions registered")
    gateway.libraries.put(keys.view, Library(name, source, functions))
    return name


def _list(call: CommandCall, keys: Keys) -> object:
    libraries = call.session.gateway.libraries
    words = Words(call.arguments[2:])
    pattern = None
    has_code = False
    while words:
        if not has_code and words.accept(b"WITHCODE"):
            has_code = True
        elif pattern is None and words.accept(b"LIBRARYNAME"):
            if not words:
                raise ErrorReply("ERR library name argument was not given")
            pattern = words.take()
        else:
            raise ErrorReply(f"ERR Unknown argument {shown(words[0])}")
    glob = Glob(b"*" if pattern is None else pattern.lower())
    names = sorted(name for name in libraries.index(keys.view) if glob.matches(name.lower()))
    return [
        {b"library_name": each.name, b"engine": b"LUA", b"functions": list(map(_described, each.functions))}
        | ({b"library_code": each.source} if has_code else {})
        for each in libraries.read(keys.view, names)
    ]


def _described(found: Function) -> object:
    return {b"name": found.name, b"description": found.description, b"flags": SetReply(map(shown, found.flags))}
