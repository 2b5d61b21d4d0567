"""Follows the keys that a node cannot take from its peers, although they may be acknowledged (§8, rule 12).

`Shard.stranded` has these keys, and the node gives no evidence against them.
`MissedKeys` fetches them once q peers show them.
"""

from typing import NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.model import Header, stamp_time
from quorumcache.core.node.node import Node
from quorumcache.core.quorum import reached_by
from quorumcache.core.types.base import base_slot_of, generation_of
from quorumcache.core.types.checkpoints import is_checkpoint_slot


class _Verdict(NamedTuple):
    """The result of the last comparison with one peer, for one stranded key."""

    #: Up to this time, the peer had nothing that the node cannot take. 0 if it has such entries.
    agreed_us: int
    #: The digest of the node's key, if the peer refuses its base as late.
    late: bytes = b""


class StrandedKeys:
    """Strands and releases the keys of one node, by the rounds of anti-entropy in one epoch."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._verdicts: dict[bytes, dict[int, _Verdict]] = {}  # by slot and peer
        self._found: set[bytes] = set()  # The slots that comparisons have stranded.
        self._opposed: dict[bytes, _Verdict] = {}  # by slot, for the peer of the present round

    @property
    def confirmed(self) -> list[bytes]:
        """The slots of the stranded keys that the node reports.

        A key that the last start, epoch or recovery left behind counts until 2f peers agree with the node. One that a
        comparison found counts while more than f peers hold it, so that liars alone cannot add any.
        """
        configuration = self._node.configuration
        found = []
        for slot in (slot for shard in self._node.slots.shards for slot in shard.stranded):
            agreed = [bool(each.agreed_us) for each in self._verdicts.get(slot, {}).values()]
            is_unconfirmed = slot not in self._found and sum(agreed) < configuration.q - 1
            if agreed.count(False) > configuration.f or is_unconfirmed:
                found.append(slot)
        return found

    def begin_round(self) -> None:
        """Forget what the previous peer has shown."""
        self._opposed.clear()

    def listed(self, item: m.Named, now_us: int) -> None:
        """Note that the peer lists a key which the node lacks."""
        slots = self._node.slots
        if not slots.is_stranded(item.slot):
            return
        if slots.evictor.has_evicted_since(item.slot, slots.shard(item.slot).stranded[item.slot]):
            self._release(item.slot)
        else:
            self._strand(item.slot, min(item.time_us, now_us + slots.reaper.age_us))

    def _release(self, slot: bytes) -> None:
        """Stop following a key. A full node may do so at any time, as if it evicted the key."""
        self._verdicts.pop(slot, None)
        self._found.discard(slot)
        slots = self._node.slots
        slots.floors.unstrand(slots.shard(slot), slot)
        slots.accepted_keys.discard(slot)

    def shown(self, header: Header) -> bool:
        """Strand the key of a verified entry that the node had to refuse. Return False if there is no room for that."""
        slots = self._node.slots
        slot = base_slot_of(header.slot)
        generation = generation_of(header.raw)
        key = slots.keys.get(slot)
        if key is None:
            begun_us = stamp_time(generation)
            is_beyond_floor = begun_us <= slots.floor_of(slot) < header.time_us
            may_count = is_beyond_floor and header.time_us > slots.shard(slot).caught_up_us
            may_be_missed = may_count and not slots.evictor.has_evicted_since(slot, begun_us)
            if slots.is_stranded(slot) or may_be_missed:
                return self._strand(slot, header.time_us)
        elif generation < key.generation and not key.is_deleted and slots.outlives(header.time_us, key.generation):
            return self._strand(slot, header.time_us, key.digest())
        elif generation > key.generation and slots.outlives(key.newest_us, generation):
            return self._strand(slot, header.time_us)
        elif generation <= key.generation and self._shows_late_end(header, key.base.header):
            # Without room, the comparison still counts. Only then can the node reap its late ends, and so make room.
            self._strand(slot, header.time_us)
        return True

    def _shows_late_end(self, header: Header, base: bytes) -> bool:
        """Leave out checkpoints, because nodes grant them for expired keys too."""
        is_outlived = self._node.slots.outlives_end(header.time_us, generation_of(header.raw), base)
        return is_outlived and not is_checkpoint_slot(header.slot)

    def _strand(self, slot: bytes, time_us: int, late: bytes = b"") -> bool:
        slots = self._node.slots
        is_new = slot not in slots.shard(slot).stranded
        if not slots.floors.strand(slots.shard(slot), slot, time_us):
            return False
        if is_new:
            self._found.add(slot)
        self._opposed[slot] = _Verdict(0, late)
        return True

    def compared(self, number: int, peer: int, until_us: int) -> None:
        """Judge the stranded keys of a shard, after a comparison with `peer` that covers all writes to `until_us`."""
        slots = self._node.slots
        q = self._node.configuration.q
        for slot, time_us in slots.shards[number].stranded.items():
            by_peer = self._verdicts.setdefault(slot, {})
            by_peer[peer] = self._opposed.get(slot, _Verdict(until_us))
            agreed_us = reached_by(q - 1, (each.agreed_us for each in by_peer.values()))
            if agreed_us:  # A liar can keep `time_us` ahead, but must not prolong the acceptance of a loss.
                slots.accepted_keys.discard(slot)
            if agreed_us >= time_us:
                self._release(slot)
            elif (key := slots.keys.get(slot)) is not None and not key.is_given_up:
                refusals = sum(each.late == key.digest() for each in by_peer.values())
                if refusals >= slots.holders_needed(slot):
                    slots.reaper.give_up(slot)
