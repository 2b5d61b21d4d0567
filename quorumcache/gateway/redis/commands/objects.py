"""OBJECT and MEMORY USAGE: how a key is stored. Neither counts as a use of the key."""

from typing import Final

from quorumcache.gateway.redis.commands.sets import are_integers, members_of
from quorumcache.gateway.redis.execution.table import CommandCall, atomic
from quorumcache.gateway.redis.protocol.numbers import (
    integer,
)
from quorumcache.redis_store.database import STRING
from quorumcache.redis_store.errors import SYNTAX, ErrorReply, unknown_subcommand, wrong_arguments
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.records import head_of
from quorumcache.redis_store.whole_values import HASH, SET

#: Type -> Redis's name for the encoding of a large value. Here that is a value with pages.
_LARGE: Final = {HASH: b"hashtable", SET: b"hashtable", "list": b"quicklist", "zset": b"skiplist"}
_EMBEDDED_BYTES_MAX: Final = 44
_SECOND: Final = (2, 2, 1)


def _inspect(keys: Keys, key: bytes) -> str | None:
    keys.view.inspected += (keys.slot(key),)
    return keys.kind(key)


def _encoding(keys: Keys, key: bytes, kind: str) -> bytes:
    head = head_of(keys.record(key).data)
    if kind == STRING and head is not None:
        return b"raw"
    if kind == STRING:
        value = keys.string(key) or b""
        return b"int" if are_integers([value]) else b"embstr" if len(value) <= _EMBEDDED_BYTES_MAX else b"raw"
    if kind not in _LARGE:
        return kind.encode()
    if head is None or head.pages_count:
        return _LARGE[kind]
    return b"intset" if kind == SET and are_integers(members_of(keys, key)) else b"listpack"


@atomic("object", -2, "readonly", _SECOND, group="generic", summary="Describes a key: ENCODING, IDLETIME, REFCOUNT.")
def object_(call: CommandCall, keys: Keys) -> object:
    what = call.arguments[1].lower()
    if what == b"help":
        return ["OBJECT ENCODING <key>", "OBJECT IDLETIME <key>", "OBJECT REFCOUNT <key>"]
    if what not in (b"encoding", b"idletime", b"refcount", b"freq"):
        raise unknown_subcommand("OBJECT", call.arguments[1])
    if len(call.arguments) != 3:
        raise wrong_arguments(f"object|{what.decode()}")
    key = call.arguments[2]
    if (kind := _inspect(keys, key)) is None:
        return None
    if what == b"freq":
        raise ErrorReply("ERR An LFU maxmemory policy is not selected, access frequency not tracked.")
    if what == b"idletime":
        return int(call.session.gateway.executor.eviction.idle_s(keys.slot(key)) or 0)
    return _encoding(keys, key, kind) if what == b"encoding" else 1


@atomic("memory", -2, "readonly", _SECOND, group="server", summary="USAGE returns the bytes of a key and its value.")
def memory(call: CommandCall, keys: Keys) -> object:
    _, what, *words = call.arguments
    if what.lower() == b"help":
        return ["MEMORY USAGE <key> [SAMPLES <count>]"]
    if what.lower() != b"usage":
        raise unknown_subcommand("MEMORY", what)
    if not words:
        raise wrong_arguments("memory|usage")
    key, *options = words
    if options and (len(options) != 2 or options[0].upper() != b"SAMPLES" or integer(options[1]) < 0):
        raise ErrorReply(SYNTAX)
    if not _inspect(keys, key):
        return None
    return len(key) + keys.size_bytes(key)
