"""Notes what a run has done to each exact key, so that checkers can excuse single keys (checkers/blocked.py)."""

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import header_slot, header_stamp, header_writer, stamp_parts
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.table import needs_reaping
from sim.base.record import OK, Op
from sim.protocol.world.nodes import NodeProcess


class ExactHistory:
    """The latest granted and the latest reported header of each slot."""

    def __init__(self) -> None:
        #: Slots over which a script has raised floors, as a node without room would.
        self.crowded: set[bytes] = set()
        #: Slots whose entry a node has given up after a loss of state, beside f liars and a node that refuses it.
        self.forfeited: set[bytes] = set()
        #: Slot -> the revoked writers whose entry or lock a correct node had there, and those for whom it dropped that.
        self.revoked: dict[bytes, set[bytes]] = {}
        self.dropped: dict[bytes, set[bytes]] = {}
        self._granted: dict[bytes, bytes] = {}
        self._reported: dict[bytes, bytes] = {}
        self._acknowledged: dict[bytes, bytes] = {}
        #: Slot -> the stamp of the latest granted header that deletes, expires or counts as a tombstone.
        self._ending: dict[bytes, bytes] = {}
        #: Slot -> the stamps of all granted headers, and those of all acknowledged writes.
        self._begun: dict[bytes, set[bytes]] = {}
        self._finished: dict[bytes, set[bytes]] = {}

    def balloted(self, request: m.Vote | m.Lock, reply: m.BallotReply) -> None:
        """Note the answer of a correct node."""
        if isinstance(request, m.Lock) and not reply.code:
            slot = header_slot(request.header)
            self._granted[slot] = max(self._granted.get(slot, b""), header_stamp(request.header))
            self._begun.setdefault(slot, set()).add(header_stamp(request.header))
            if needs_reaping(request.header):
                self._ending[slot] = max(self._ending.get(slot, b""), header_stamp(request.header))

    def ended(self, op: Op) -> None:
        """Note the result of an operation."""
        if op.type == "exact" and op.outcome == OK:
            self._reported[op.slot] = max(self._reported.get(op.slot, b""), op.stamp)
            if op.kind == "write":
                self._acknowledged[op.slot] = max(self._acknowledged.get(op.slot, b""), op.stamp)
                self._finished.setdefault(op.slot, set()).add(op.stamp)

    def writers_of(self, slot: bytes) -> set[bytes]:
        """Return the writers of the slot's granted headers."""
        return {stamp_parts(stamp)[1] for stamp in self._begun.get(slot, ())}

    def is_orderly(self, slot: bytes) -> bool:
        """Return whether each granted write of the slot was acknowledged, and no revocation dropped one."""
        return slot not in self.dropped and self._begun.get(slot, set()) <= self._finished.get(slot, set())

    def has_lasting_value(self, slot: bytes) -> bool:
        """Return whether a write was acknowledged, and no deletion, expiry or revocation can have ended it."""
        return slot not in self.dropped and self._acknowledged.get(slot, b"") > self._ending.get(slot, b"")

    def is_latest(self, slot: bytes, stored: StoredEntry) -> bool:
        """Return whether no correct node has granted a later header."""
        return self._granted.get(slot, b"") <= stored.stamp

    def is_settled(self, slot: bytes, stored: StoredEntry) -> bool:
        """Return whether the entry is the latest one, and a client has written or read it."""
        return self._reported.get(slot) == stored.stamp and self.is_latest(slot, stored)

    def note_revoked(self, nodes: list[NodeProcess], successor: Configuration) -> None:
        """Call this before a node moves to `successor`."""
        for slots in (node.node.slots for node in nodes if not node.is_byzantine):
            if slots.instances.prefixes:
                locked = [each.locked.header for _, each in slots.instances.items() if each.locked is not None]
                for header in (*locked, *(stored.header for stored in slots.current.values() if stored.ballot)):
                    slot = header_slot(header)
                    writer = header_writer(header)
                    if successor.is_revoked(writer):
                        self.revoked.setdefault(slot, set()).add(writer)
                    if writer in successor.revoked_with_tombstones:
                        self._ending[slot] = max(self._ending.get(slot, b""), header_stamp(header))
                    elif successor.is_revoked(writer):
                        self.dropped.setdefault(slot, set()).add(writer)

    def note_forfeited(self, lost: NodeProcess, correct_peers: list[NodeProcess]) -> None:
        """Add the slots whose latest entry `lost` is about to ignore, while a correct peer refuses that entry."""
        instances = lost.node.slots.instances
        stores = [peer.node.slots for peer in correct_peers]
        for slot, (obsolete_us, _) in instances.ruled_out.items():
            floor_us = max((store.floor_of(slot) for store in stores if slot not in store.current), default=0)
            entries = [store.current[slot] for store in stores if slot in store.current]
            if any(stored.time_us <= min(obsolete_us, floor_us) and self.is_latest(slot, stored) for stored in entries):
                self.forfeited.add(slot)
