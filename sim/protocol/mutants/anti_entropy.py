"""Mutants of anti-entropy (§8), and of values that are only on disk."""

from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.model import parse_header
from quorumcache.core.node.handlers import misbehaviour
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.store.values import ValueStore
from quorumcache.core.node.upkeep import missed_keys
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.core.node.upkeep.missed_keys import MissedKeys
from quorumcache.core.proofs.certificate import Verifier
from sim.base.patches import Patches, patched
from sim.protocol.mutants.base import add
from sim.protocol.mutants.nodes import slots_with
from sim.protocol.mutants.recovery import store_unchecked

_LIARS: Final[dict[str, Any]] = {"liars": 1, "keys": 3, "shards": 2}


@add("8: a node verifies a peer's entry before it stores it", fast=True, features_add=("repair",), **_LIARS)
def _repair_unverified(patches: Patches) -> None:
    @patches.around(AntiEntropy, "_store")
    def mutant(store: Any, self: AntiEntropy, entry: Any, slot: Any, now_us: int) -> None:
        with patched(Verifier, "check_entry", lambda self, entry, **_: parse_header(entry.header)):
            store(self, entry, slot, now_us)


def _storing(patches: Patches, rule: Any) -> None:
    """Let anti-entropy store the verified entry of a register if `rule(node, header)` is true."""

    @patches.around(AntiEntropy, "_store")
    def mutant(store: Any, self: AntiEntropy, entry: Any, slot: Any, now_us: int) -> None:
        node = self.node
        header = node.verifier.check_entry(entry)
        if node.slots.type_of(header.slot) is None and rule(node, header):
            store_unchecked(node, header, entry, now_us)
        else:
            store(self, entry, slot, now_us)


@add(
    "8: a node takes nothing at or below its floor from a peer",
    fast=True,
    features_add=("evict", "ballast", "delete", "lull"),
    **_LIARS,
)
def _repair_ignores_floor(patches: Patches) -> None:
    _storing(patches, lambda node, header: header.slot not in node.slots.current)


@add("8: an older entry does not replace a newer one", fast=True, features_add=("repair",), **_LIARS)
def _repair_takes_older(patches: Patches) -> None:
    _storing(patches, lambda node, header: True)


@add(
    "8: anti-entropy checks the writer's rights, as a commit does",
    features=("repair", "revoke", "lull"),
    byzantine_writers=1,
    operations=40,
    **_LIARS,
)
def _repair_ignores_rights(patches: Patches) -> None:
    def rule(node: Node, header: Any) -> bool:
        return node.configuration.is_revoked(header.writer) and header.slot not in node.slots.current

    _storing(patches, rule)


@add(
    "8: a node keeps entries that a peer does not list, because a list proves nothing",
    fast=True,
    features_add=("repair",),
    **_LIARS,
)
def _repair_drops_what_a_peer_lacks(patches: Patches) -> None:
    @patches.around(AntiEntropy, "_take_names")
    def mutant(take: Any, self: AntiEntropy, request: m.ShardList, reply: m.ShardListReply, now_us: int) -> None:
        take(self, request, reply, now_us)
        slots = self.node.slots
        named = {item.slot for item in reply.items}
        for slot in list(slots.shards[request.shard].slots):
            if slot > request.after and slot not in named and slot not in slots.keys:
                stored = slots.current[slot]
                if slots.journal is not None:
                    slots.journal.entries.setdefault(slot, stored)
                slots._remove(slot)


@add(
    "8: nodes whose shards differ compare what is in them",
    features=("repair", "partition", "crash"),
    keys=12,
    faults=6,
    byzantine_writers=0,
)
def _repair_trusts_its_peers_digests(patches: Patches) -> None:
    def mutant(self: AntiEntropy, request: m.ShardSums, reply: m.ShardSumsReply) -> None:
        self._round.to_sum.clear()

    patches.set(AntiEntropy, "_take_sums", mutant)


@add(
    "8, 6: a node asks for the buckets in which a large key differs",
    features_add=("repair", "loss", "types", "large"),
    features_drop=("far",),
    keys=1,
)
def _repair_skips_buckets(patches: Patches) -> None:
    patches.set(AntiEntropy, "_want_buckets", lambda self, slot, buckets: None)


@add("7: a recovering node does not confirm entries that it has lost", features_add=("rolling", "repair"), keys=3)
def _restart_without_floor(patches: Patches) -> None:
    slots_with(patches, lambda floor_us, configuration: 0)


@add("storage: a value leaves memory only after it is stored", fast=True, features_add=("cold",))
def _value_leaves_before_it_is_stored(patches: Patches) -> None:
    @patches.around(Slots, "_enter")
    def mutant(clear: Any, self: Slots, slot: bytes, stored: StoredEntry) -> None:
        clear(self, slot, stored)
        if self.values is not None and stored.salted and stored in self.values._hot[0]:
            self.values._cool(stored, self.values._hot[0])


@add("storage: an entry gets its own value back from disk", features_add=("cold",))
def _values_of_another(patches: Patches) -> None:
    last: list[bytes] = []

    @patches.around(ValueStore, "warm")
    def mutant(warm: Any, self: ValueStore, stored: StoredEntry, salted: bytes) -> None:
        warm(self, stored, last[0] if last else salted)
        last[:] = [salted]


@add("3, all requests: a node stores entries from anti-entropy as durably as committed ones", scenario="taken_and_lost")
def _repair_is_not_journaled(patches: Patches) -> None:
    @patches.around(AntiEntropy, "_store")
    def mutant(store: Any, self: AntiEntropy, entry: Any, slot: Any, now_us: int) -> None:
        journal = self.node.slots.journal
        self.node.slots.journal = Journal()
        try:
            store(self, entry, slot, now_us)
        finally:
            self.node.slots.journal = journal


@add("8, rule 10: a node takes a key that q peers hold", fast=True, scenario="missed_below_the_floor")
def _missed_registers_stay_missing(patches: Patches) -> None:
    patches.set(MissedKeys, "note", lambda self, slot, source, now_us: None)


@add("8, rule 10: f+1 holders may be a liar and nodes that are behind", scenario="deleted_register")
def _register_from_f_plus_one(patches: Patches) -> None:
    @patches.around(MissedKeys, "__init__")
    def mutant(init: Any, self: MissedKeys, node: Node, **options: Any) -> None:
        init(self, node, **options)
        self._q = node.configuration.f + 1

    patches.set(Slots, "holders_needed", lambda self, slot: self.configuration.f + 1)


@add("8, rule 10: a write may still count the answer that the node gave before it forgot", scenario="reaped_too_soon")
def _register_taken_at_once(patches: Patches) -> None:
    patches.set(missed_keys, "settling_us", lambda configuration: 0)


@add("16, retractions: a node that takes a missed register begins a new incarnation", scenario="deleted_at_one_node")
def _missed_register_convicts(patches: Patches) -> None:
    patches.set(misbehaviour, "renew_incarnation", lambda node: None)
