"""The false answers of Byzantine nodes to listings of keys (§4, scan).

Each request gets its own random choice, so a node may hide a key in one answer and invent one in the next.
"""

import random
from typing import Final

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import slot_of

_HOW: Final = ("honest", "hides", "hides some", "plants", "plants all", "digests", "ends", "again", "silent")


def lie_of(
    draw: random.Random, configuration: Configuration, request: m.Scan, reply: m.ScanReply
) -> m.ScanReply | None:
    """Return the reply to send instead of the honest `reply`, or None to send nothing."""
    how = draw.choice(_HOW)
    if how == "silent":
        return None
    if how == "honest":
        return reply
    if how == "ends":
        return replace(reply, stop=None)
    if how == "digests":
        return replace(reply, digests=draw.randbytes(len(reply.digests)))
    keys = reply.keys
    stop = reply.stop
    if how == "hides":
        keys = []
        stop = None
    elif how == "hides some":
        keys = keys[1:]
        stop = None
    elif how == "again":
        keys = keys + keys
    else:
        keys = _made_up(configuration, request, request.count if how == "plants all" else 1)
        stop = m.Position(request.start.shard, keys[-1]) if len(keys) == request.count else None
    return m.ScanReply(request.id, reply.clock_us, keys, draw.randbytes(32 * len(keys)), stop)


def _made_up(configuration: Configuration, request: m.Scan, count: int) -> list[bytes]:
    """Return up to `count` keys that nobody wrote.

    They are in order and in the requested range, so only a read exposes them.
    """
    made: list[bytes] = []
    start = (len(request.start.after), request.start.after)
    for number in range(1 << 12):
        key = request.prefix + number.to_bytes(2, "big")
        if (len(key), key) > start and configuration.shard_of(slot_of(request.namespace, key)) == request.start.shard:
            made.append(key)
            if len(made) == count:
                break
    return made
