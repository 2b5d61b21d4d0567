"""Checks that anti-entropy brings correct nodes to the same state after the faults (§8).

For each slot, every node must have the highest entry that any correct node has, or a floor that rules this entry out.
The floor is no excuse for a register that q correct nodes hold.
For a key with fields, all nodes that have its generation must have the same fields.

Keys that a node has no room for are not checked. Neither are slots whose entry a Byzantine writer signed, because a
Byzantine node may commit that entry at the last moment. Nodes must not copy an orphan that at most f of them hold (§9).
That excuses only the orphan itself. It excuses an acknowledged base or field only if the run may have lost its key.
"""

from collections.abc import Iterable

from quorumcache.core.model import header_expires_at, header_is_delete, stamp_time
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.fields.key import Key
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.types.base import generation_of
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View

_OF_ADVERSARY = "keys that a Byzantine writer wrote last"
_WITHOUT_ROOM = "keys that a node has no room for"


class NodeConvergence(Checker):
    """Compares the entries of correct nodes."""

    name = "in step"
    needs = ("repair",)
    about = ""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        #: The headers that a client has written or read with success, each with its base slot.
        self._acknowledged: dict[bytes, bytes] = {}

    def ended(self, op: Op) -> None:
        """Record the base and fields that `op` has completed."""
        if op.type not in ("", "exact") and op.outcome == OK and not op.overtaken:
            self._acknowledged |= dict.fromkeys([op.base_header, *(raw for raw, _ in op.fields)], op.base)

    def healed(self) -> None:
        """Compare all slots. Nodes had time for some rounds with each peer."""
        if not self.applies:
            return
        configuration = self.view.configuration
        nodes = [node.node for node in self.view.nodes if not node.is_byzantine]
        for slot in sorted({slot for node in nodes for shard in node.slots.shards for slot in shard.slots}):
            if configuration.is_primary(slot):
                continue  # Checked by primary_convergence.py.
            members = map(self.view.node_at, configuration.group_of(slot).members)
            here = [node.node for node in members if not node.is_byzantine]
            if all(slot not in node.slots.current for node in here) or self.is_hampered(slot):
                continue  # Only a node that has left the group has the slot, or one cannot finish joining.
            if self.cannot_recover(slot):
                continue
            fault = self._register(slot, here) if here[0].slots.type_of(slot) is None else self._key(slot, here)
            newest_us = max(node.slots.newest_us(slot) for node in here if slot in node.slots.current)
            if fault and self.view.room.was_refused(slot, newest_us - 2 * self.view.max_skew_us):
                self.leave_out(_WITHOUT_ROOM)
            elif fault:
                self.fail(f"{fault} {slot[-8:]!r}, although it could have copied the missing data from a peer")
                return

    def _register(self, slot: bytes, nodes: list[Node]) -> str:
        stored = {node.index: node.slots.current.get(slot) for node in nodes}
        highest = max((entry for entry in stored.values() if entry is not None), key=lambda entry: entry.stamp)
        if highest.header in self.view.evil_headers:
            self.leave_out(_OF_ADVERSARY)
            return ""
        if self._is_lone_orphan(highest, stored.values()):
            return ""
        for node in nodes:
            entry = stored[node.index]
            if entry is None and node.slots.floor_of(slot) < stamp_time(highest.stamp):
                return f"node {node.index} has nothing in"
            if entry is None and self._must_fetch(node, slot, highest, highest.stamp, stored.values()):
                return f"node {node.index} has missed, below its floor, the entry of"
            if entry is not None and entry.stamp < highest.stamp:
                return f"node {node.index} has something older in"
        return ""

    def _is_lone_orphan(self, entry: StoredEntry, stored: Iterable[StoredEntry | None]) -> bool:
        """Return whether at most f present nodes have signed `entry`, and at most f correct ones hold it."""
        present = self.view.configuration
        certificate = entry.batch.certificate
        then = next(each for each in self.view.chain if each.digest == certificate.configuration)
        signers = [then.nodes[grant.node].key for grant in certificate.grants]
        holders_count = sum(each is not None and each.digest == entry.digest for each in stored)
        is_lone = max(holders_count, sum(present.node_by_key(key) is not None for key in signers)) <= present.f
        if is_lone and (base := self._acknowledged.get(entry.header)):
            return self.may_be_lost(base, stamp_time(generation_of(entry.header)))
        return self._leave_out_if(is_lone, "orphans that at most f nodes hold")

    def _must_fetch(
        self, node: Node, slot: bytes, highest: StoredEntry, stamp: bytes, stored: Iterable[StoredEntry | None]
    ) -> bool:
        """Return whether q correct nodes hold an entry that never ends (§8, rule 10), and `node` has room for it."""
        count = sum(each is not None and each.digest == highest.digest for each in stored)
        if header_is_delete(highest.header) or header_expires_at(highest.header) or count < self.view.configuration.q:
            return False
        # A node that has evicted since `stamp` takes no such key below its floor.
        return not self._leave_out_if(node.slots.memory.pool_of(slot).evicted_us > stamp_time(stamp), _WITHOUT_ROOM)

    def _differ_by_orphans(self, one: Key, other: Key, known: list[Key]) -> bool:
        """Return whether each field that only one of two copies has is a lone orphan, which no node may copy."""
        fields = [{entry.digest: (slot, entry) for slot, entry in key.fields.items()} for key in (one, other)]
        different = [(fields[0] | fields[1])[digest] for digest in sorted(fields[0].keys() ^ fields[1].keys())]
        return (one.base.digest == other.base.digest and bool(different)) and all(
            self._is_lone_orphan(entry, [key.fields.get(slot) for key in known]) for slot, entry in different
        )

    def _key(self, slot: bytes, nodes: list[Node]) -> str:
        keys = {node.index: node.slots.keys.get(slot) for node in nodes}
        known = [key for key in keys.values() if key is not None]
        evil = self.view.evil_headers
        if any(stored.header in evil for key in known for stored in (key.base, *key.fields.values())):
            self.leave_out(_OF_ADVERSARY)
            return ""
        highest = max(known, key=lambda key: key.generation)
        if self._is_lone_orphan(highest.base, [key.base for key in known]):
            holders = {index for index, key in keys.items() if key and key.base.digest == highest.base.digest}
            others = [node for node in nodes if node.index not in holders]
            return self._key(slot, others) if len(holders) < len(known) else ""
        for node in nodes:
            key = keys[node.index]
            if key is None and node.slots.floor_of(slot) < stamp_time(highest.generation):
                return f"node {node.index} has nothing of the key"
            bases = (each.base for each in known)
            if key is None and self._must_fetch(node, slot, highest.base, highest.generation, bases):
                return f"node {node.index} has missed, below its floor, the key"
            if key is not None and key.digest() != highest.digest() and self._differ_by_orphans(key, highest, known):
                continue
            if key is not None and (key.generation, key.digest()) != (highest.generation, highest.digest()):
                return f"node {node.index} has an incomplete or older copy of the key"
        return ""
