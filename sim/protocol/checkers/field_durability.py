"""Checks that enough correct nodes preserve every completed base and field of a key (§6).

At least f+1 correct nodes answered for a completed field with generation g and stamp t. From then on, each of them must
be in one of these states:

- It is in generation g, and holds the field with stamp t or newer, or a sibling that has seen it.
- It is in a higher generation, or holds the key's tombstone of generation g, which ranks above everything else in g.
- It does not hold the key, its floor is at or above g's time, and no promise for a base of g is open. So it never
  accepts g again.

The same holds for a completed base of rank (g, t). The check runs whenever an operation ends, and at the end of the
run. It also requires that a node holds only fields of its key's generation.
"""

from quorumcache.core.model import DELETE, STAMP_AT, header_slot, stamp_time
from quorumcache.core.types.base import base_slot_of, generation_of, is_base_slot, rank_of
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.checkers.field_freshness import KeyState, is_covered, note
from sim.protocol.checkers.waste import is_waste
from sim.protocol.world.nodes import NodeProcess


def stands_for_rank(process: NodeProcess, base: bytes, rank: bytes) -> bool:
    """Return whether the node has a base of this rank or higher, or rules out this generation and all lower ones."""
    if (process.down and process.wiped) or not process.serves(base):
        return True
    slots = process.node.slots
    key = slots.keys.get(base)
    if key is not None:
        return rank_of(key.base.header) >= rank
    return _has_let_go(process, base, rank[:48])


def _has_let_go(process: NodeProcess, base: bytes, generation: bytes) -> bool:
    slots = process.node.slots
    if slots.floor_of(base) < stamp_time(generation):
        return False
    # An open promise for a tombstone of this generation is harmless, because it ranks above everything else there.
    return all(
        p.header.metadata or p.header.stamp > generation or (p.header.kind == DELETE and p.header.stamp == generation)
        for p in slots.open.get(base, ())
    )


def stands_for_field(process: NodeProcess, raw: bytes) -> bool:
    """Return whether the node preserves the field entry `raw`.

    It does if it holds that entry or a newer one, is in a higher generation, or rules out the generation.
    """
    slot = header_slot(raw)
    if (process.down and process.wiped) or not process.serves(slot):
        return True
    base = base_slot_of(slot)
    generation = generation_of(raw)
    slots = process.node.slots
    key = slots.keys.get(base)
    if key is None:
        return _has_let_go(process, base, generation)
    if key.generation != generation or key.is_deleted:
        return key.generation >= generation
    stored = key.fields.get(slot)
    if stored is not None and stored.stamp >= raw[STAMP_AT]:
        return True
    kind = slots.type_of(slot)
    others = [field.header for field in key.fields.values()]
    return kind is not None and kind.replaces and is_covered(raw, others)


class DurableKeys(Checker):
    """Counts the correct nodes that preserve each key's completed base and fields."""

    name = "durability of keys"
    about = "keys"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.keys: dict[bytes, KeyState] = {}

    def ended(self, op: Op) -> None:
        """Record what the operation completed, and check its key."""
        if op.outcome != OK or op.overtaken:
            return
        state = self.keys.setdefault(op.base, KeyState())
        note(state, op)
        self._check(op.base, state, None if is_base_slot(op.slot) else op.slot)

    def finished(self) -> None:
        """Check all keys again."""
        for base, state in self.keys.items():
            self._check(base, state, None)

    def _check(self, base: bytes, state: KeyState, slot: bytes | None) -> None:
        configuration = self.view.configuration
        least = configuration.n - configuration.q + 1
        members = configuration.group_of(base).members
        nodes = [node for node in map(self.view.node_at, members) if not node.is_byzantine]
        for node in nodes:
            key = node.node.slots.keys.get(base) if node.serves(base) else None
            if key is not None and any(generation_of(each.header) != key.generation for each in key.fields.values()):
                self.fail(f"node {node.number} holds fields of another generation in {base[-8:]!r}")
                return
        rank = max(state.rank, state.generation + state.generation)
        standing = [node.number for node in nodes if stands_for_rank(node, base, rank)]
        if len(standing) < least and state.by is not None:
            self.fail(f"only nodes {standing} still vouch for the base that {describe(state.by)} completed")
            return
        for field, (raw, op) in state.fields.items():
            if slot is not None and field != slot:
                continue
            standing = [node.number for node in nodes if stands_for_field(node, raw)]
            if len(standing) < least and not is_waste(self.view, raw):
                self.fail(f"only nodes {standing} still vouch for the field that {describe(op)} completed")
                return
