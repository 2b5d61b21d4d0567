"""Answers the reads of clients that want to check for themselves who wrote each value.

An ordinary read relies on enough nodes giving the same answer. This reply adds each writer's signature (*intent*), with
the Merkle proof that the signature covers the value. It leaves out signatures that the client already knows (§4,
verified reads).
"""

from collections import Counter
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import HASH_BYTES
from quorumcache.core.node.handlers.read import read
from quorumcache.core.node.state import NodeState
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.proofs.batch import Batch
from quorumcache.core.types.base import base_slot_of
from quorumcache.core.types.digests import slot_in, unpack
from quorumcache.core.types.ranges import range_of

#: A reply has a batch's leaves in place of paths, if they take at most this much for each entry. That saves hashing.
_LEAVES_BYTES_EACH: Final = 2048
_LEAVES_BYTES_MAX: Final = 1 << 20


def read_signed(node: NodeState, request: m.ReadSigned, now_us: int) -> m.Reply:
    """Answer as for a `Read`. Add the intents of the entries shown, except in the slots that the client knows."""
    reply = read(node, request, now_us)
    if not isinstance(reply, m.ReadReply):
        return reply
    digests = reply.digests[HASH_BYTES * request.values_from : HASH_BYTES * request.values_to]
    answer = m.ReadSignedReply(reply.id, now_us, reply.digests, reply.values, [], [])
    if digests == request.known:
        return answer
    entries: list[StoredEntry] = []
    for i, slot in enumerate(request.slots[request.values_from : request.values_to]):
        here = slice(HASH_BYTES * i, HASH_BYTES * (i + 1))
        if reply.values[2 * i] and digests[here] != request.known[here]:
            shown = _entries_shown(node.slots, slot, reply.values[2 * i + 1])
            if len(entries) + len(shown) <= m.INTENTS_MAX:
                entries += shown
    _add_intents(answer, entries)
    return answer


def _entries_shown(slots: Slots, slot: bytes, value: bytes) -> list[StoredEntry]:
    if slots.type_of(slot) is None:
        return [slots.current[slot]]
    key = slots.keys[base_slot_of(slot)]
    if (here := range_of(slot)) is not None and here.counts:
        return [key.base]
    return [key.base, *(key.fields[slot_in(raw)] for raw, _ in unpack(value))]


def _add_intents(answer: m.ReadSignedReply, entries: list[StoredEntry]) -> None:
    numbers: dict[Batch, int] = {}
    room_bytes = _LEAVES_BYTES_MAX
    for batch, count in Counter([stored.batch for stored in entries]).items():
        if 0 < len(batch.leaves) <= min(count * _LEAVES_BYTES_EACH, room_bytes) and not batch.origin.ballot:
            numbers[batch] = len(answer.batches)
            answer.batches.append(batch.leaves)
            room_bytes -= len(batch.leaves)
    certificates = [batch.certificate for batch in numbers]
    for stored in entries:
        tree: int | bytes
        if stored.batch in numbers:
            signed = certificates[numbers[stored.batch]]
            position = stored.position
            tree = numbers[stored.batch]
        else:
            entry = stored.entry(with_value=False)
            signed = entry.certificate
            position = entry.position
            tree = entry.path
        answer.intents.append(
            m.Intent(stored.digest, signed.configuration, signed.signature, signed.count, position, tree)
        )
