"""Mutants of keys with fields (§6)."""

from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.model import STAMP_AT, Header, digest_of
from quorumcache.core.node.handlers.fields import rules as fields
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.fields.key import Key
from quorumcache.core.node.store.promises import Promises
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.types import FieldType, siblings
from quorumcache.core.types.base import base_slot_of, generation_of
from quorumcache.core.types.counter import Counter
from quorumcache.core.types.siblings import Siblings
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

TYPED = ("types",)


# --- nodes ---


def _storing(patches: Patches, make: Any) -> None:
    @patches.around(fields, "store")
    def mutant(store: Any, node: Node, kind: FieldType, header: Header, stored: StoredEntry, now_us: int) -> int:
        code = make(node, header, stored, now_us)
        return int(store(node, kind, header, stored, now_us)) if code is None else int(code)


def _store(node: Node, header: Header, stored: StoredEntry, now_us: int) -> int:
    if not node.slots.store(header.slot, stored, now_us):
        return m.COMMIT_FULL
    node.slots.settle_promises(header.slot, header.stamp)
    return m.OK


@add(
    "6, commit: a node stores a field only if the field's generation is the current one", fast=True, features_add=TYPED
)
def _no_generation_check(patches: Patches) -> None:
    def make(node: Node, header: Header, stored: StoredEntry, now_us: int) -> int | None:
        base = base_slot_of(header.slot)
        key = node.slots.keys.get(base)
        if key is None or header.slot == base or key.generation == generation_of(header.raw):
            return None
        before = key.fields.get(header.slot)
        return m.OK if before is not None and header.stamp <= before.stamp else _store(node, header, stored, now_us)

    _storing(patches, make)


@add(
    "6, commit: a node that has dropped a generation never takes it back",
    features_add=(*TYPED, "evict", "wipe"),
)
def _generation_continued_after_drop(patches: Patches) -> None:
    def make(node: Node, header: Header, stored: StoredEntry, now_us: int) -> int | None:
        base = base_slot_of(header.slot)
        if header.slot != base or base in node.slots.keys or node.configuration.is_revoked(header.writer):
            return None
        return _store(node, header, stored, now_us)

    _storing(patches, make)


@add("6, rank: bases are ordered by generation first, then by stamp", scenario="deletion_undone")
def _base_ordered_by_stamp_only(patches: Patches) -> None:
    def make(node: Node, header: Header, stored: StoredEntry, now_us: int) -> int | None:
        key = node.slots.keys.get(header.slot)
        if key is None or node.configuration.is_revoked(header.writer):
            return None
        return m.OK if header.stamp <= key.base.stamp else _store(node, header, stored, now_us)

    _storing(patches, make)


@add("6: a node evicts a key only as a whole", features_add=(*TYPED, "evict"))
def _field_evicted_alone(patches: Patches) -> None:
    @patches.around(Slots, "drop")
    def mutant(drop: Any, self: Slots, slot: bytes, *, evicted: bool = False) -> None:
        key = self.keys.get(slot)
        if not evicted or key is None or not key.fields:
            drop(self, slot, evicted=evicted)
            return
        field = min(key.fields, key=lambda s: key.fields[s].time_us)
        gone = key.remove(field)
        self._forget_field(gone, slot)
        self.floors.raise_plain(self.shard(slot), gone.time_us)


@add("6, prepare: a node drops promises by rank, not by stamp", scenario="totals_to_come")
def _promises_dropped_by_stamp_not_rank(patches: Patches) -> None:
    @patches.around(Promises, "settle_promises")
    def mutant(settle: Any, self: Slots, slot: bytes, stamp: bytes, rank: bytes = b"") -> None:
        settle(self, slot, stamp)


@add(
    "6, prepare: the barrier is above all stamps that a change of generation removed",
    features_add=(*TYPED, "delete"),
    writer_attacks=("reuse_fields", "drop_keys"),
    byzantine_writers=2,
    liars=1,
    lies=("grant_all",),
)
def _no_barrier(patches: Patches) -> None:
    patches.set(Key, "raise_barrier", lambda self, time_us: None)


@add("6, prepare: no generation begins while another one is live", features_add=TYPED)
def _creates_beside_live_key(patches: Patches) -> None:
    def make(refusal: Any) -> Any:
        return lambda node, wanted, key, now_us: refusal(node, wanted, None, now_us)

    patches.wrap(fields, "_refusal_to_begin", make)


@add(
    "6, counter: the totals of a field never fall",
    fast=True,
    features=("types",),
    writer_attacks=("totals_back", "key_fields"),
    byzantine_writers=2,
)
def _counter_totals_unchecked(patches: Patches) -> None:
    patches.set(Counter, "fault_beside", lambda self, header, current, promised: "")


@add(
    "6, siblings: a write cannot claim to have seen stamps that are ahead of all clocks",
    features_add=TYPED,
    writer_attacks=("key_fields", "fill_fields"),
    byzantine_writers=1,
)
def _seen_unbounded(patches: Patches) -> None:
    patches.set(Siblings, "seen_us", lambda self, header: 0)


# --- clients ---


@add("6, siblings: a read returns only siblings that no other one replaces", features_add=(*TYPED, "loss"))
def _replaced_siblings_return(patches: Patches) -> None:
    patches.set(siblings, "visible", lambda headers: sorted(set(headers), key=lambda raw: raw[STAMP_AT]))


# --- recovery ---


@add("7, recovery: a node recovers a key as a whole or not at all", scenario="part_of_a_key")
def _recovery_of_part_of_a_key(patches: Patches) -> None:
    @patches.around(Recovery, "_recover_key")
    def mutant(recover: Any, self: Recovery, base: bytes, found: list[bytes], reports: list[Any], now_us: int) -> None:
        recover(self, base, found[: len(found) // 2], reports, now_us)


@add(
    "7, recovery: a node takes no sibling that another one in the reports replaces",
    scenario="replaced_sibling",
)
def _recovery_keeps_what_is_replaced(patches: Patches) -> None:
    patches.set(Siblings, "standing", lambda self, headers: list(headers))
    patches.set(Siblings, "waste_count", lambda *_: 0)  # A checkpoint would repair the damage.


@add("7, recovery: all fields that a node recovers for a key are of one generation", scenario="two_generations")
def _recovery_mixes_generations(patches: Patches) -> None:
    def mutant(self: Recovery, base: bytes, found: list[bytes], reports: list[Any], now_us: int) -> None:
        slots = self.node.slots
        bases = [report.entries[base] for report in reports if base in report.entries]
        if base in slots.current or not bases:
            return
        for slot in (base, *found):
            here = [report.entries[slot] for report in reports if slot in report.entries]
            header, entry = max(here, key=lambda pair: pair[0].stamp)
            batch = self.node.verifier.batch_of(entry)
            stored = StoredEntry(digest_of(entry.header), header.raw, entry.salted, batch, entry.position, entry.path)
            if not slots.store(slot, stored, now_us):
                return

    patches.set(Recovery, "_recover_key", mutant)
