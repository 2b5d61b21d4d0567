"""Tells a test which reply a Redis stream command, such as XADD, should get, and how it should change the stream.

This is the part of redis_model.py for streams. It covers only the cases that the simulated users send. A stream has one
consumer group at most, and all ids have the sequence number 0.
"""

from typing import Any, NamedTuple

from sim.product.world.gateways import Words


class StreamState(NamedTuple):
    """A stream. An id is a number."""

    #: Each id with its fields and values.
    entries: tuple[tuple[int, Words], ...] = ()
    last: int = 0
    #: The last id that the group has read, or -1 if there is no group.
    delivered: int = -1
    #: Each pending id with its consumer.
    pending: tuple[tuple[int, bytes], ...] = ()


def key_in(command: Words) -> bytes:
    """Return the key of a stream command."""
    return command[{b"XGROUP": 2, b"XINFO": 2, b"XREADGROUP": -2}.get(command[0], 1)]


def on_stream(before: StreamState | None, command: Words) -> tuple[StreamState | None, Any]:
    """Return the stream after a command, and the reply. None stands for a missing key."""
    stream = before or StreamState()
    match command:
        case (b"XADD", _, id_, *fields):
            if _number(id_) <= stream.last:
                return before, "ERR The ID specified"
            return stream._replace(entries=(*stream.entries, (_number(id_), tuple(fields))), last=_number(id_)), id_
        case (b"XRANGE" | b"XREVRANGE", *_):  # Always the whole stream.
            return before, _shown(stream.entries[:: 1 if command[0] == b"XRANGE" else -1])
        case (b"XDEL", _, *ids):
            kept = tuple(entry for entry in stream.entries if _id(entry[0]) not in ids)
        case (b"XTRIM", _, b"MAXLEN", size):
            kept = stream.entries[-int(size) :]
        case (b"XGROUP", b"CREATE", _, _, b"0", b"MKSTREAM"):
            return (before, "BUSYGROUP") if stream.delivered >= 0 else (stream._replace(delivered=0), b"OK")
        case _:
            return (before, _without_group(before, command)) if stream.delivered < 0 else _on_group(stream, command)
    return before and stream._replace(entries=kept), len(stream.entries) - len(kept)


def comparable_for_stream(command: Words, reply: Any) -> Any:
    """Return a gateway's reply without the times and estimates that the model does not have."""
    if command[0] == b"XPENDING":
        return tuple(row[:2] for row in reply)
    if command[0] != b"XINFO":
        return reply
    rows = [dict(zip(row[::2], row[1::2], strict=True)) for row in reply]
    if command[1] == b"GROUPS":
        return tuple((row[b"pending"], row[b"last-delivered-id"]) for row in rows)
    return tuple((row[b"name"], row[b"pending"]) for row in rows if row[b"pending"])


def _without_group(stream: StreamState | None, command: Words) -> Any:
    if stream is None and command[0] in (b"XGROUP", b"XINFO"):
        return "ERR no such key" if command[0] == b"XINFO" else "ERR The XGROUP subcommand requires"
    return 0 if command[0] == b"XACK" or command[1] == b"DESTROY" else () if command[1] == b"GROUPS" else "NOGROUP"


def _on_group(stream: StreamState, command: Words) -> tuple[StreamState, Any]:
    pending = dict(stream.pending)
    reply: Any
    match command:
        case (b"XREADGROUP", _, _, consumer, b"COUNT", count, _, key, b">"):
            if not (new := [entry for entry in stream.entries if entry[0] > stream.delivered][: int(count)]):
                return stream, None
            pending |= {number: consumer for number, _ in new}
            stream = stream._replace(delivered=new[-1][0])
            reply = ((key, _shown(tuple(new))),)
        case (b"XACK", _, _, *ids):
            reply = sum(pending.pop(_number(id_), None) is not None for id_ in ids)
        case (b"XCLAIM", _, _, consumer, b"0", *ids, b"JUSTID"):
            # The claim of a deleted entry ends its delivery.
            claimed = [number for number in map(_number, ids) if pending.pop(number, None)]
            claimed = [number for number in claimed if number in dict(stream.entries)]
            pending, reply = pending | dict.fromkeys(claimed, consumer), tuple(map(_id, claimed))
        case (b"XGROUP", b"DELCONSUMER", _, _, consumer):
            pending = {number: each for number, each in pending.items() if each != consumer}
            reply = len(stream.pending) - len(pending)
        case (b"XGROUP", b"DESTROY", *_):
            return stream._replace(delivered=-1, pending=()), 1
        case (b"XPENDING", *_):  # Always all of them.
            reply = tuple((_id(number), consumer) for number, consumer in stream.pending)
        case (b"XINFO", b"GROUPS", _):
            reply = ((len(pending), _id(stream.delivered)),)
        case (b"XINFO", b"CONSUMERS", *_):
            names = list(pending.values())
            reply = tuple((name, names.count(name)) for name in sorted(set(names)))
        case _:
            raise ValueError(f"the model does not know {command!r}")
    return stream._replace(pending=tuple(sorted(pending.items()))), reply


def _number(id_: bytes) -> int:
    return int(id_.removesuffix(b"-0"))


def _id(number: int) -> bytes:
    return b"%d-0" % number


def _shown(entries: tuple[tuple[int, Words], ...]) -> tuple[tuple[bytes, Words], ...]:
    return tuple((_id(number), fields) for number, fields in entries)
