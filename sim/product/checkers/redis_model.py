"""Tells a test which reply a Redis command should get, and how the command should change its keys.

This is a small Redis on a dict, with only the commands that the simulated users send. It shares no code with the
product's Redis gateway, so a bug there cannot hide by occurring here too. Streams are in stream_model.py.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from sim.product.checkers.stream_model import comparable_for_stream, key_in, on_stream
from sim.product.world.gateways import Error, Words

OK: Final = b"OK"
#: Commands that never change a key.
READS: Final = frozenset(
    b"""GET EXISTS LRANGE LLEN LINDEX HGETALL HLEN HMGET HRANDFIELD SMEMBERS SCARD SMISMEMBER SRANDMEMBER ZRANGE ZCARD
    ZMSCORE ZCOUNT ZRANDMEMBER PFCOUNT XRANGE XREVRANGE XPENDING XINFO GETRANGE PEXPIRETIME""".split()
)
#: The beginnings of the errors that are results of a command. The model's reply is only that beginning.
ERROR_REPLIES: Final = (
    "ERR no such key",
    "ERR The ID specified",
    "ERR The XGROUP subcommand requires",
    "BUSYGROUP",
    "NOGROUP",
    "WRONGTYPE",
)


class Value(NamedTuple):
    """The value of a key: the items of a list, the sorted pairs of any other collection, or else one item."""

    items: tuple[Any, ...] = ()
    #: In milliseconds since 1970; 0 for never.
    expires_at_ms: int = 0
    #: The fields of a hash that expire, with their times.
    deadlines: tuple[tuple[bytes, int], ...] = ()


class _AnyOf(frozenset[bytes]):
    """The reply to a command that picks a member at random. It equals each member."""

    __hash__ = frozenset.__hash__

    def __eq__(self, other: object) -> bool:
        return other in self


#: Key -> its value. A key that does not exist has no entry.
Keys = dict[bytes, Value]


def apply(keys: Keys, command: Words, now_ms: int = 0) -> Any:
    """Run a command on `keys` at the time `now_ms`, and return its reply in the form of `comparable`."""
    name, key, *rest = command
    if name[:1] == b"X":
        value = keys.get(key := key_in(command), Value((None,)))
        stream, reply = on_stream(value.items[0], command)
        keys.update({} if stream is None else {key: value._replace(items=(stream,))})
        return reply
    value = keys.get(key, Value())
    if any(at_ms <= now_ms for _, at_ms in value.deadlines):
        return _without_expired_fields(keys, command, now_ms)
    match name:
        case b"EXISTS":
            return int(key in keys)
        case b"PEXPIRETIME":
            return value.expires_at_ms or (-1 if key in keys else -2)
        case b"DEL":
            return int(keys.pop(key, None) is not None)
        case b"PEXPIREAT" | b"PERSIST":
            if key not in keys or not (rest or value.expires_at_ms):
                return 0
            keys[key] = value._replace(expires_at_ms=int(rest[0]) if rest else 0)
            if 0 < keys[key].expires_at_ms <= now_ms:
                del keys[key]
            return 1
        case b"COPY" | b"RENAME":
            if key not in keys:
                return 0 if name == b"COPY" else "ERR no such key"
            keys[rest[0]] = value if name == b"COPY" else keys.pop(key)
            return 1 if name == b"COPY" else OK
        case b"LMOVE":  # Always from the left to the right.
            if (item := apply(keys, (b"LPOP", key))) is not None:
                apply(keys, (b"RPUSH", rest[0], item))
            return item
        case b"SET":
            keys[key] = Value((rest[0],))
            return OK
        case b"APPEND" | b"SETRANGE" | b"SETBIT":
            text, reply = _written(name, bytearray(b"".join(value.items)), rest)
            keys[key] = value._replace(items=(bytes(text),))
            return reply
        case b"GETRANGE":  # Never counts from the end.
            return b"".join(value.items)[int(rest[0]) : int(rest[1]) + 1]
        case b"SUNIONSTORE" | b"PFMERGE":  # The key is always one of the sources.
            items = tuple(sorted({*value.items, *keys.get(rest[-1], Value()).items}))
            expires_at_ms = value.expires_at_ms if name == b"PFMERGE" else 0
            keys.update({key: Value(items, expires_at_ms)} if items or name == b"PFMERGE" else {})
            return OK if name == b"PFMERGE" else len(items)
        case b"PFCOUNT":  # The estimate is exact for the workload's few members.
            return len(value.items)
        case b"HPEXPIREAT" | b"HPERSIST":
            items, deadlines, reply = _on_deadlines(name, value, rest, now_ms)
        case _:
            change = _on_string if name in (b"GET", b"INCRBY") else _on_list if name[:1] in b"LR" else _on_pairs
            items, reply = change(name, value.items, rest)
            replaced = rest[::2] if name == b"HSET" else rest if name == b"HDEL" else ()
            deadlines = tuple(each for each in value.deadlines if each[0] not in replaced)
    if items:
        keys[key] = value._replace(items=items, deadlines=deadlines)
    else:
        keys.pop(key, None)
    return reply


def comparable(command: Words, reply: Any) -> Any:
    """Return a gateway's reply with a fixed order where Redis promises none."""
    if isinstance(reply, Error):
        return next(filter(reply.startswith, ERROR_REPLIES), reply)
    if command[0][:1] == b"X":
        return comparable_for_stream(command, reply)
    if command[0] == b"HGETALL" and isinstance(reply, tuple):
        return tuple(sorted(zip(reply[::2], reply[1::2], strict=True)))
    return tuple(sorted(reply)) if command[0] == b"SMEMBERS" and isinstance(reply, tuple) else reply


def _without_expired_fields(keys: Keys, command: Words, now_ms: int) -> Any:
    """Do the same as `apply`. A command that changes nothing leaves the fields for a gateway with a slower clock."""
    key = command[1]
    value = keys[command[1]]
    expired = {field for field, at_ms in value.deadlines if at_ms <= now_ms}
    items = tuple(item for item in value.items if item[0] not in expired)
    left = Value(items, value.expires_at_ms, tuple(each for each in value.deadlines if each[0] not in expired))
    del keys[key]
    keys.update({key: left} if items else {})
    before = keys.get(key)
    reply = apply(keys, command, now_ms)
    if keys.get(key) == before:
        keys[key] = value
    return reply


def _on_deadlines(name: bytes, value: Value, rest: Sequence[bytes], now_ms: int) -> tuple[Any, Any, Any]:
    """Return a hash's items and deadlines after HPEXPIREAT or HPERSIST, and the reply."""
    pairs = dict(value.items)
    deadlines = dict(value.deadlines)
    codes = []
    for field in rest[rest.index(b"FIELDS") + 2 :]:
        had_one = deadlines.pop(field, None) is not None
        if field not in pairs:
            codes.append(-2)
        elif name == b"HPERSIST":
            codes.append(1 if had_one else -1)
        elif int(rest[0]) <= now_ms:
            del pairs[field]
            codes.append(2)
        else:
            deadlines[field] = int(rest[0])
            codes.append(1)
    return tuple(pairs.items()), tuple(sorted(deadlines.items())), tuple(codes)


def _on_string(name: bytes, items: tuple[Any, ...], rest: Sequence[bytes]) -> tuple[tuple[Any, ...], Any]:
    if name == b"GET":
        return items, items[0] if items else None
    number = int(items[0] if items else 0) + int(rest[0])
    return (b"%d" % number,), number


def _written(name: bytes, text: bytearray, rest: Sequence[bytes]) -> tuple[bytearray, int]:
    if name == b"SETBIT":
        at = int(rest[0]) // 8
        mask = 0x80 >> int(rest[0]) % 8
        text = text.ljust(at + 1, b"\0")
        old, text[at] = text[at], text[at] & ~mask | mask * int(rest[1])
        return text, int(old & mask > 0)
    at = len(text) if name == b"APPEND" else int(rest[0])
    text = text[:at].ljust(at, b"\0") + rest[-1] + text[at + len(rest[-1]) :]
    return text, len(text)


def _on_list(name: bytes, items: tuple[Any, ...], rest: Sequence[bytes]) -> tuple[tuple[Any, ...], Any]:
    match name:
        case b"RPUSH":
            return (*items, *rest), len(items) + len(rest)
        case b"LPUSH":
            return (*reversed(rest), *items), len(items) + len(rest)
        case b"LPOP":
            return items[1:], items[0] if items else None
        case b"RPOP":
            return items[:-1], items[-1] if items else None
        case b"LTRIM":  # Always keeps the last items.
            return items[int(rest[0]) :], OK
        case b"LINDEX":
            return items, next(iter(items[int(rest[0]) :]), None)
        case b"LSET":  # Always the last item.
            return ((*items[:-1], rest[1]), OK) if items else (items, "ERR no such key")
        case b"LINSERT":  # Always before the item.
            if rest[1] not in items:
                return items, -1 if items else 0
            at = items.index(rest[1])
            return (*items[:at], rest[2], *items[at:]), len(items) + 1
        case b"LREM":  # Always all equal items.
            return tuple(item for item in items if item != rest[1]), items.count(rest[1])
        case b"LLEN":
            return items, len(items)
        case b"LRANGE":  # Always the whole list.
            return items, items
    raise ValueError(f"the model does not know {name!r}")


def _on_pairs(name: bytes, items: tuple[Any, ...], rest: Sequence[bytes]) -> tuple[tuple[Any, ...], Any]:
    pairs = dict(items)
    ranked = sorted(pairs, key=pairs.__getitem__)
    match name:
        case b"HSET":
            pairs.update(zip(rest[::2], rest[1::2], strict=True))
        case b"SADD":
            pairs.update(dict.fromkeys(rest, 0))
        case b"PFADD":
            return tuple(sorted((pairs | dict.fromkeys(rest, 0)).items())), int(not pairs.keys() >= set(rest))
        case b"HMGET":
            return items, tuple(map(pairs.get, rest))
        case b"SMISMEMBER":
            return items, tuple(int(member in pairs) for member in rest)
        case b"ZMSCORE":
            return items, tuple(b"%d" % pairs[member] if member in pairs else None for member in rest)
        case b"ZCOUNT":  # Always up to infinity.
            return items, sum(score >= int(rest[0]) for score in pairs.values())
        case b"HRANDFIELD" | b"SRANDMEMBER" | b"ZRANDMEMBER":
            return items, _AnyOf(pairs) if pairs else None
        case b"ZPOPMIN":
            reply = tuple(word for member in ranked[: int(rest[0])] for word in (member, b"%d" % pairs.pop(member)))
            return tuple(pairs.items()), reply
        case b"ZREMRANGEBYRANK":  # Always from the rank 0 on.
            pairs = {member: pairs[member] for member in ranked[int(rest[1]) + 1 :]}
        case b"ZADD":
            pairs.update(zip(rest[1::2], map(int, rest[::2]), strict=True))
        case b"HDEL" | b"SREM" | b"ZREM":
            pairs = {member: each for member, each in items if member not in rest}
        case b"HLEN" | b"SCARD" | b"ZCARD":
            return items, len(items)
        case b"HGETALL":
            return items, items
        case b"SMEMBERS" | b"ZRANGE":
            return items, tuple(ranked)
        case _:
            raise ValueError(f"the model does not know {name!r}")
    return tuple(sorted(pairs.items())), abs(len(pairs) - len(items))
