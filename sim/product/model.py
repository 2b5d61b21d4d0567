"""A plain model of the Redis commands that the workloads send. It shares no code with the gateway."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from sim.product.gateways import Words

OK: Final = b"OK"
#: Commands that never change a key.
READS: Final = frozenset(b"GET EXISTS LRANGE LLEN HGETALL HLEN SMEMBERS SCARD ZRANGE ZCARD".split())


class Value(NamedTuple):
    """The value of a key: the items of a list, the sorted pairs of any other collection, or one item for a string."""

    items: tuple[Any, ...] = ()
    #: In milliseconds since 1970; 0 for never.
    expires_at_ms: int = 0


#: Key -> its value. A key that does not exist has no entry.
Keys = dict[bytes, Value]


def apply(keys: Keys, command: Words, now_ms: int = 0) -> Any:
    """Run a command on `keys` at the time `now_ms`, and return its reply in the form of `comparable`."""
    name, key, *rest = command
    value = keys.get(key, Value())
    match name:
        case b"EXISTS":
            return int(key in keys)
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
        case b"LMOVE" | b"BLMOVE":  # Always from the left to the right.
            if (item := apply(keys, (b"LPOP", key))) is not None:
                apply(keys, (b"RPUSH", rest[0], item))
            return item
        case b"BLPOP":
            return None if (item := apply(keys, (b"LPOP", key))) is None else (key, item)
    change = _on_string if name in (b"GET", b"INCRBY") else _on_pairs if name[:1] in b"HSZ" else _on_list
    items, reply = change(name, value.items, rest)
    if items:
        keys[key] = value._replace(items=items)
    else:
        keys.pop(key, None)
    return reply


def comparable(command: Words, reply: Any) -> Any:
    """Return a gateway's reply with a fixed order where Redis promises none."""
    if command[0] == b"HGETALL" and isinstance(reply, tuple):
        return tuple(sorted(zip(reply[::2], reply[1::2], strict=True)))
    return tuple(sorted(reply)) if command[0] == b"SMEMBERS" and isinstance(reply, tuple) else reply


def _on_string(name: bytes, items: tuple[Any, ...], rest: Sequence[bytes]) -> tuple[tuple[Any, ...], Any]:
    if name == b"GET":
        return items, items[0] if items else None
    number = int(items[0] if items else 0) + int(rest[0])
    return (b"%d" % number,), number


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
        case b"LLEN":
            return items, len(items)
        case b"LRANGE":  # Always the whole list.
            return items, items
    raise ValueError(f"the model does not know {name!r}")


def _on_pairs(name: bytes, items: tuple[Any, ...], rest: Sequence[bytes]) -> tuple[tuple[Any, ...], Any]:
    pairs = dict(items)
    match name:
        case b"HSET":
            pairs.update(zip(rest[::2], rest[1::2], strict=True))
        case b"SADD":
            pairs.update(dict.fromkeys(rest, 0))
        case b"ZADD":
            pairs.update(zip(rest[1::2], map(int, rest[::2]), strict=True))
        case b"HDEL" | b"SREM" | b"ZREM":
            pairs = {member: each for member, each in items if member not in rest}
        case b"HLEN" | b"SCARD" | b"ZCARD":
            return items, len(items)
        case b"HGETALL":
            return items, items
        case b"SMEMBERS" | b"ZRANGE":
            return items, tuple(sorted(pairs, key=pairs.__getitem__))
        case _:
            raise ValueError(f"the model does not know {name!r}")
    return tuple(sorted(pairs.items())), abs(len(pairs) - len(items))
