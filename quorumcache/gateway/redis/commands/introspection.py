"""COMMAND, which describes the table of commands.

Its key specifications say where a command's keys are, and what it does with them. Proxies and cluster clients read
them. The gateway itself finds keys through `Command.keys_of`.
"""

from typing import Any, Final, NamedTuple

from quorumcache.gateway.redis.execution.table import COMMANDS, OWN_FLAGS, Command, CommandCall, command
from quorumcache.redis_store.errors import ErrorReply, unknown_subcommand, wrong_arguments

_READ: Final = "RO access"
_CHANGE: Final = "RW access update"
_POP: Final = "RW access delete"
_OVERWRITE: Final = "OW update"


class KeySpec(NamedTuple):
    """Some keys of a command, in Redis's terms."""

    flags: str
    #: The search begins at this index, or at `keyword`. None if only the command's own parser can tell.
    at: int | None
    keyword: bytes = b""
    #: The last key, counted from the first one or from the end. None if the number of keys comes first.
    last: int | None = 0
    step: int = 1
    #: 2 if only the first half of the remaining arguments are keys.
    limit: int = 0

    def reply(self) -> dict[bytes, Any]:
        """Return the form for COMMAND INFO."""
        begin: dict[bytes, Any] = {b"type": b"index", b"spec": {b"index": self.at}}
        find: dict[bytes, Any] = {b"type": b"keynum", b"spec": {b"keynumidx": 0, b"firstkey": 1, b"keystep": 1}}
        if self.keyword:
            begin = {b"type": b"keyword", b"spec": {b"keyword": self.keyword, b"startfrom": self.at}}
        if self.last is not None:
            find = {b"type": b"range", b"spec": {b"lastkey": self.last, b"keystep": self.step, b"limit": self.limit}}
        if self.at is None:
            begin = find = {b"type": b"unknown", b"spec": {}}
        return {b"flags": set(self.flags.split()), b"begin_search": begin, b"find_keys": find}


#: The flags of commands whose keys are all alike. Commands that are not listed have `_READ`, or else "RW update".
_KEY_FLAGS: Final = {
    "RO": "exists hexists hlen hstrlen llen memory object scard sismember strlen touch type watch xlen zcard",
    "RW access": "pfcount",
    _CHANGE: "decr decrby getex getset hincrby hincrbyfloat incr incrby incrbyfloat move setbit zincrby",
    f"{_CHANGE} variable_flags": "bitfield set",
    _POP: "blpop brpop bzpopmax bzpopmin getdel lpop rpop spop zpopmax zpopmin",
    "RW insert": "append hsetnx linsert lpush lpushx pfadd rpush rpushx sadd",
    "RW delete": "hdel lrem ltrim srem xautoclaim xdel xtrim zrem zremrangebylex zremrangebyrank zremrangebyscore",
    "RW insert update delete": "xgroup",
    _OVERWRITE: "mset psetex setex",
    "OW insert": "msetnx setnx",
    "RM delete": "del unlink",
}
_SPECS: Final = {
    "bitop": [KeySpec(_OVERWRITE, 2), KeySpec(_READ, 3, last=-1)],
    "blmove brpoplpush lmove rpoplpush smove": [KeySpec(_POP, 1), KeySpec("RW insert", 2)],
    "blmpop bzmpop": [KeySpec(_POP, 2, last=None)],
    "copy": [KeySpec(_READ, 1), KeySpec(_OVERWRITE, 2)],
    "eval evalsha fcall": [KeySpec(_CHANGE, 2, last=None)],
    "eval_ro evalsha_ro fcall_ro": [KeySpec(_READ, 2, last=None)],
    "georadius": [KeySpec(_READ, 1), KeySpec(_OVERWRITE, 6, b"STORE"), KeySpec(_OVERWRITE, 6, b"STOREDIST")],
    "georadiusbymember": [KeySpec(_READ, 1), KeySpec(_OVERWRITE, 5, b"STORE"), KeySpec(_OVERWRITE, 5, b"STOREDIST")],
    "geosearchstore zrangestore": [KeySpec(_OVERWRITE, 1), KeySpec(_READ, 2)],
    "lmpop zmpop": [KeySpec(_POP, 1, last=None)],
    "pfmerge": [KeySpec("RW access insert", 1), KeySpec(_READ, 2, last=-1)],
    "rename": [KeySpec(_POP, 1), KeySpec(_OVERWRITE, 2)],
    "renamenx": [KeySpec(_POP, 1), KeySpec("OW insert", 2)],
    "sdiffstore sinterstore sunionstore": [KeySpec(_OVERWRITE, 1), KeySpec(_READ, 2, last=-1)],
    "sintercard zdiff zinter zintercard zunion": [KeySpec(_READ, 1, last=None)],
    "sort": [KeySpec(_READ, 1), KeySpec(_READ, None), KeySpec(_OVERWRITE, None)],
    "sort_ro": [KeySpec(_READ, 1), KeySpec(_READ, None)],
    "spublish": [KeySpec("not_key", 1)],
    "ssubscribe sunsubscribe": [KeySpec("not_key", 1, last=-1)],
    "xread": [KeySpec(_READ, 1, b"STREAMS", last=-1, limit=2)],
    "xreadgroup": [KeySpec(_READ, 4, b"STREAMS", last=-1, limit=2)],
    "zdiffstore zinterstore zunionstore": [KeySpec(_OVERWRITE, 1), KeySpec(_READ, 2, last=None)],
}
_FLAGS_BY_NAME: Final = {name: flags for flags, names in _KEY_FLAGS.items() for name in names.split()}
_SPECS_BY_NAME: Final = {name: specs for names, specs in _SPECS.items() for name in names.split()}


def specs_of(command: Command) -> list[KeySpec]:
    """Return the key specifications of a command."""
    if command.name in _SPECS_BY_NAME:
        return _SPECS_BY_NAME[command.name]
    first, last, step = command.keys
    flags = _FLAGS_BY_NAME.get(command.name, "RW update" if command.is_write else _READ)
    return [KeySpec(flags, first, last=last if last < 0 else last - first, step=step)] if first else []


def fixed_places(specs: list[KeySpec]) -> tuple[tuple[int, int, int], bool]:
    """Return the first index, last index and step of the keys with fixed places, and whether there are other keys."""
    fixed = [
        (spec.at, spec.last if spec.last < 0 else spec.at + spec.last, spec.step)
        for spec in specs
        if spec.at is not None and spec.last is not None and not spec.keyword
    ]
    return (fixed[0][0], *fixed[-1][1:]) if fixed else (0, 0, 0), len(fixed) < len(specs)


def categories_of(each: Command) -> set[str]:
    """Return a command's categories for ACL and COMMAND."""
    flags = {"write", "readonly", "fast", "blocking", "admin"}.intersection(each.flags)
    return {"@" + name.removesuffix("only").replace("-", "") for name in (each.group, *flags)}


def _described(each: Command) -> list[Any]:
    specs = specs_of(each)
    places, has_others = fixed_places(specs)
    flags = {flag.replace("no_script", "noscript") for flag in each.flags if flag not in OWN_FLAGS}
    flags |= {"movablekeys"} if has_others else set()
    return [each.name.encode(), each.arity, flags, *places, categories_of(each), [], [s.reply() for s in specs], []]


@command(
    "command", -1, "loading stale", group="server", summary="Describes commands: COUNT, INFO, DOCS, LIST, GETKEYS."
)
def command_(call: CommandCall) -> object:
    subcommand = b"".join(call.arguments[1:2]).upper()
    words = call.arguments[2:]
    named = [COMMANDS.get(word.lower()) for word in words or COMMANDS]
    if subcommand == b"INFO" or len(call.arguments) == 1:
        return [each and _described(each) for each in named]
    if subcommand == b"COUNT" and not words:
        return len(COMMANDS)
    if subcommand == b"LIST" and not words:
        return list(COMMANDS)
    if subcommand == b"DOCS":
        return {
            each.name.encode(): {b"summary": each.summary.encode(), b"group": each.group.encode()}
            for each in filter(None, named)
        }
    if subcommand == b"GETKEYS" and words:
        each = named[0]
        if each is None:
            raise ErrorReply("ERR Invalid command specified")
        if each.check(words) is not None:
            raise ErrorReply("ERR Invalid number of arguments specified for command")
        keys = each.keys_of(words)
        if not keys and each.group != "scripting":
            raise ErrorReply("ERR The command has no key arguments")
        return keys
    if subcommand in (b"COUNT", b"LIST", b"GETKEYS"):
        raise wrong_arguments(f"command|{subcommand.decode()}")
    raise unknown_subcommand("command", call.arguments[1])
