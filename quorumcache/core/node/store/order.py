"""Saves and restores the order of eviction. A saved order is only a hint: any bytes are safe to restore.

The format is a CRC-32, followed by MessagePack: the name of each pool -> its `_SavedPool`.
"""

from collections.abc import Iterator
from itertools import batched
from struct import Struct
from typing import Final
from zlib import crc32

import msgspec

from quorumcache.core.node.store.eviction import USES_MAX, Place, fingerprint_of
from quorumcache.core.node.store.memory import Memory, Pool
from quorumcache.core.node.store.slots import Slots

#: One step of saving handles this many keys.
STEP_KEYS: Final = 2048
#: A key's fingerprint, its uses, whether it is in the main queue, and whether that is only a guess.
_PLACE: Final = Struct("<QB??")
_CRC_BYTES: Final = 4


class _SavedPool(msgspec.Struct, array_like=True):
    #: One `_PLACE` for each key, in the order of the queues.
    places: bytes = b""
    ghosts: bytes = b""


def saving(memory: Memory) -> Iterator[bytes]:
    """Yield empty bytes after each step, and at last the saved order. The node may change between two steps."""
    saved = {}
    for pool in memory.pools:
        places = pool.policy.queued()
        parts = list[bytes]()
        for some in batched(places, STEP_KEYS):
            step = (place for place in some if place.is_here)
            parts.append(b"".join([_PLACE.pack(fingerprint_of(x.key), x.uses, x.in_main, x.is_guess) for x in step]))
            yield b""
        saved[pool.namespace] = _SavedPool(b"".join(parts), bytes(pool.policy.ghosts))
    body = msgspec.msgpack.encode(saved)
    yield crc32(body).to_bytes(_CRC_BYTES) + body


def restore(slots: Slots, raw: bytes) -> bool:
    """Put the keys of `slots` into the order that `saving` has yielded. Return False if `raw` is no such order."""
    saved = _decode(raw)
    for pool in slots.memory.pools:
        _restore_pool(slots, pool, saved.get(pool.namespace, _SavedPool()))
    return bool(saved)


def _decode(raw: bytes) -> dict[str, _SavedPool]:
    checksum = raw[:_CRC_BYTES]
    body = raw[_CRC_BYTES:]
    if checksum != crc32(body).to_bytes(_CRC_BYTES):
        return {}
    try:
        saved = msgspec.msgpack.decode(body, type=dict[str, _SavedPool])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return {}
    return {} if any(len(pool.places) % _PLACE.size for pool in saved.values()) else saved


def _restore_pool(slots: Slots, pool: Pool, saved: _SavedPool) -> None:
    """Keys that `saved` lacks come last, the oldest first. So nodes without an order still agree on one."""
    places = [place for place in pool.policy.queued() if place.is_here]
    by_fingerprint = {fingerprint_of(place.key): place for place in places} if saved.places else {}
    known: dict[Place, None] = {}
    for fingerprint, uses, in_main, is_guess in _PLACE.iter_unpack(saved.places):
        if (place := by_fingerprint.get(fingerprint)) is not None:
            place.uses, place.in_main, known[place] = min(uses, USES_MAX), in_main, None
            place.value_uses = 0
            if is_guess:
                place.guess()
    unknown = sorted((place for place in places if place not in known), key=lambda place: slots.newest_us(place.key))
    for place in unknown:
        place.guess()
    pool.policy.reorder([*known, *unknown])
    pool.policy.ghosts.load(saved.ghosts)
