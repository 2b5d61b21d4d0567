"""Mutants of nodes (§2, §3 and §7): the rules for prepare and commit, floors, and certificates."""

from collections.abc import Callable, Iterator
from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import Certificate, Header, Malformed, header_expires_at, header_is_delete
from quorumcache.core.node.handlers import commit, misbehaviour, prepare
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.eviction import Policy
from quorumcache.core.node.store.floors import NodeFloors
from quorumcache.core.node.store.promises import Promises
from quorumcache.core.node.store.records import Promise, StoredEntry
from quorumcache.core.node.store.removal.reaper import Reaper
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.proofs import certificate
from quorumcache.core.proofs.certificate import Verifier, grant_string, intent_string
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("1: a quorum is 2f+1", fast=True)
def _quorum_2f(patches: Patches) -> None:
    patches.set(Configuration, "q", property(lambda self: 2 * self.f))


@add(
    "3, prepare rule 2: a node grants the current header again only if it had granted it before",
    writer_attacks=("equivocate",),
    byzantine_writers=1,
)
def _grant_current_again(patches: Patches) -> None:
    patches.set(misbehaviour, "has_granted", lambda node, stored: True)


# --- floors ---


def _drop_without_floor(patches: Patches, when: Callable[[StoredEntry, bool], bool]) -> None:
    @patches.around(Slots, "drop")
    def mutant(drop: Any, self: Slots, slot: bytes, *, evicted: bool = False) -> None:
        shard = self.shard(slot)
        silent = when(self.current[slot], evicted)
        before = shard.floor_us, shard.plain_floor_us, shard.namespace_floors
        drop(self, slot, evicted=evicted)
        if silent:
            shard.floor_us, shard.plain_floor_us, shard.namespace_floors = before


@add("7: evicting raises the floor", fast=True)
def _no_floor_on_evict(patches: Patches) -> None:
    _drop_without_floor(patches, lambda stored, evicted: True)


@add("7: reaping a tombstone raises the floor", features_add=("delete", "lull"), keys=4, shards=1)
def _no_floor_on_reap(patches: Patches) -> None:
    _drop_without_floor(patches, lambda stored, evicted: not evicted and header_is_delete(stored.header))


@add("7: reaping an expired entry raises the floor", features_add=("expire", "lull"), keys=4, shards=1)
def _no_floor_on_expiry(patches: Patches) -> None:
    _drop_without_floor(patches, lambda stored, evicted: not evicted and header_expires_at(stored.header) > 0)


@add("7: nodes evict only old entries", fast=True)
def _evict_young(patches: Patches) -> None:
    patches.set(Reaper, "may_evict", lambda self, slot, now_us: not self.table.shard(slot).recovering)


@add("7, floor 4: a node evicts cold keys first", features=("evict",), keys=12)
def _popular_key_evicted(patches: Patches) -> None:
    def most_used_first(self: Policy) -> Iterator[bytes]:
        return iter([x.key for x in sorted(self.queued(), key=lambda place: -place.uses) if x.is_here])

    patches.set(Policy, "victims", most_used_first)


@add("7: a recovering shard evicts nothing", features_add=("evict", "wipe"), keys=4, shards=1)
def _evict_while_recovering(patches: Patches) -> None:
    patches.set(Reaper, "may_evict", lambda self, slot, now_us: self.table.current[slot].time_us < now_us - self.age_us)


@add("3: dropping a promise raises the floor", writer_attacks=("reuse",), byzantine_writers=2, keys=4, operations=40)
def _no_floor_on_promise_drop(patches: Patches) -> None:
    @patches.around(Promises, "drop_promise")
    def mutant(drop: Any, self: Slots, promise: Promise) -> None:
        shard = self.shard(promise.header.slot)
        before = shard.floor_us
        drop(self, promise)
        shard.floor_us = before


@add("7: the floor is never lowered")
def _floor_goes_down(patches: Patches) -> None:
    def mutant(self: NodeFloors, shard: Any, time_us: int) -> None:
        shard.floor_us = shard.plain_floor_us = time_us
        self.max_us = max(self.max_us, time_us)

    patches.set(NodeFloors, "raise_promises", mutant)
    patches.set(NodeFloors, "raise_plain", mutant)


def slots_with(patches: Patches, floor: Callable[[int, Configuration], int]) -> None:
    """Let nodes start with another floor."""

    @patches.around(Slots, "__init__")
    def mutant(init: Any, self: Slots, configuration: Configuration, *, floor_us: int, **rest: Any) -> None:
        init(self, configuration, floor_us=floor(floor_us, configuration), **rest)


@add("7: a start without stored state raises the floor", features_add=("wipe",))
def _restart_floor_zero(patches: Patches) -> None:
    slots_with(patches, lambda floor_us, configuration: 0)


@add("7: a start without stored state raises the floor to now + 2 max_skew, not to now", scenario="edge_of_the_clock")
def _restart_floor_now(patches: Patches) -> None:
    slots_with(patches, lambda floor_us, configuration: max(0, floor_us - 2 * configuration.max_skew_us))


@add(
    "7: a start without stored state raises the floor to now + 2 max_skew, not 1 max_skew",
    fast=True,
    scenario="edge_of_the_clock",
)
def _restart_floor_one_skew(patches: Patches) -> None:
    slots_with(patches, lambda floor_us, configuration: max(0, floor_us - configuration.max_skew_us))


@add("3: nodes drop old promises")
def _promises_never_age(patches: Patches) -> None:
    @patches.around(Slots, "__init__")
    def mutant(init: Any, self: Slots, *arguments: Any, **rest: Any) -> None:
        init(self, *arguments, **rest)
        self.promise_age_us = 1 << 61


# --- prepare ---


def _without_refusal(patches: Patches, *codes: int) -> None:
    @patches.around(prepare, "refusal_of")
    def mutant(refusal: Any, node: Node, wanted: Promise, now_us: int) -> m.Refusal | None:
        found: m.Refusal | None = refusal(node, wanted, now_us)
        return None if found is not None and found.code in codes else found


@add("3, prepare rule 2: a node grants nothing at or below the current stamp", fast=True)
def _grant_stale(patches: Patches) -> None:
    _without_refusal(patches, m.STALE)


@add("3, prepare rule 4: a node grants only one digest for each stamp", fast=True)
def _grant_twice(patches: Patches) -> None:
    _without_refusal(patches, m.EQUIVOCATION)


@add(
    "3, prepare rule 5: a node grants nothing at or below the floor",
    features_add=("evict", "ballast"),
    byzantine_writers=2,
    writer_attacks=("backdate", "plain"),
)
def _grant_below_floor(patches: Patches) -> None:
    _without_refusal(patches, m.BELOW_FLOOR)


@add("3, prepare rule 6: a node grants nothing that is more than max_skew ahead of its clock")
def _grant_ahead(patches: Patches) -> None:
    _without_refusal(patches, m.AHEAD)


@add("3, prepare rule 1: only writers with the right to write get grants")
def _grant_anyone(patches: Patches) -> None:
    _without_refusal(patches, m.DENIED)


# --- commit ---


def commit_rules(
    patches: Patches,
    *,
    rights: str = "first",
    older_stays: bool = True,
    floor_counts: bool = True,
    settle_on_evict: bool = True,
    evicted: int = m.EVICTED,
    recovering: int = m.RECOVERING,
) -> None:
    """Replace the commit rules for registers (§3) with rules that are wrong in some way."""
    store = commit.store

    def mutant(node: Node, header: Header, stored: StoredEntry, now_us: int) -> int:
        slots = node.slots
        certificate = stored.batch.certificate
        if certificate.ballot or not certificate.grants or slots.type_of(header.slot) is not None:
            return store(node, header, stored, now_us)
        slot = header.slot
        stamp = header.stamp
        node.missed.pop(slot, None)
        before = slots.current.get(slot)
        if before is not None and before.digest == stored.digest:
            return m.OK
        revoked = node.configuration.is_revoked(header.writer)
        if rights == "first" and revoked:
            return m.REVOKED
        if before is not None:
            if stamp <= before.stamp and older_stays:
                return m.OK
        elif floor_counts:
            shard = slots.shard(slot)
            if header.time_us <= slots.floor_of(slot) and not any(
                p.header.digest == stored.digest for p in slots.open.get(slot, ())
            ):
                if settle_on_evict:
                    slots.settle_promises(slot, stamp)
                return recovering if shard.recovering else evicted
        if rights == "last" and revoked:
            return m.REVOKED
        if not slots.store(slot, stored, now_us):
            return m.COMMIT_FULL
        slots.settle_promises(slot, stamp)
        return m.OK

    patches.set(commit, "store", mutant)


@add("3, commit rule 3: an older entry does not replace a newer one", fast=True)
def _commit_older(patches: Patches) -> None:
    commit_rules(patches, older_stays=False)


@add("3, commit rule 4: an empty slot takes nothing at or below the floor", fast=True)
def _commit_below_floor(patches: Patches) -> None:
    commit_rules(patches, floor_counts=False)


@add("4, write 4: EVICTED confirms a write", scenario="late_for_a_reaped_key")
def _evicted_does_not_count(patches: Patches) -> None:
    commit_rules(patches, evicted=m.INVALID)


@add("4, write 4: RECOVERING never confirms a write", fast=True, scenario="late_for_recovery")
def _recovering_counts(patches: Patches) -> None:
    commit_rules(patches, recovering=m.EVICTED)


@add(
    "3, commit rule 2: nodes refuse entries of revoked writers",
    features_add=("revoke",),
    writer_attacks=("lurk", "hoard"),
    byzantine_writers=1,
)
def _commit_ignores_rights(patches: Patches) -> None:
    commit_rules(patches, rights="never")


@add(
    "3: a commit checks the writer's rights before it looks for a newer entry",
    fast=True,
    scenario="revoked_write_back",
)
def _commit_rights_last(patches: Patches) -> None:
    commit_rules(patches, rights="last")


# --- certificates ---


@add("2: every grant has a valid signature of its node", fast=True)
def _grants_unchecked(patches: Patches) -> None:
    @patches.around(Verifier, "is_signed")
    def mutant(is_signed: Any, self: Verifier, signer: bytes, message: bytes, signature: bytes) -> bool:
        return message.startswith(b"quorumcache grant") or bool(is_signed(self, signer, message, signature))


@add(
    "2: the cache of verified signatures is keyed by the signature too",
    writer_attacks=("spoil",),
    byzantine_writers=1,
    operations=60,
)
def _cache_without_signature(patches: Patches) -> None:
    def remember(self: Verifier, signer: bytes, message: bytes, signature: bytes) -> None:
        self._remembered[signer + message] = None

    def is_signed(self: Verifier, signer: bytes, message: bytes, signature: bytes) -> bool:
        if signer + message in self._remembered:
            return True
        if not self.verify(signer, message, signature):
            return False
        remember(self, signer, message, signature)
        return True

    patches.set(Verifier, "remember", remember)
    patches.set(Verifier, "is_signed", is_signed)


@add("2: the grants of a certificate are of different nodes", fast=True)
def _one_signer_many_grants(patches: Patches) -> None:
    def mutant(self: Verifier, found: Certificate, header: bytes = b"") -> tuple[Any, Any, bytes]:
        configuration = self.chain.get(found.configuration)
        group = configuration.groups.get(found.group) if configuration is not None else None
        if configuration is None or group is None or len(found.grants) < configuration.q:
            raise Malformed("not of the right form")
        head = (found.configuration, found.group, found.root)
        if not self.is_signed(found.writer, intent_string(*head), found.signature):
            raise Malformed("the intent is not signed")
        for grant in found.grants:
            if grant.node not in group.members:
                raise Malformed("a grant from outside the group")
            key = configuration.nodes[grant.node].key
            if not self.is_signed(key, grant_string(*head, grant.bitmap), grant.signature):
                raise Malformed("a grant is not signed")
        return configuration, group, b""

    patches.set(Verifier, "check_certificate", mutant)


@add("2: every grant of a certificate has the header's bit set")
def _bitmaps_ignored(patches: Patches) -> None:
    @patches.around(Verifier, "check_certificate")
    def mutant(check: Any, self: Verifier, found: Certificate, header: bytes = b"") -> tuple[Any, Any, bytes]:
        configuration, group, _ = check(self, found, header)
        return configuration, group, b""


@add(
    "3: a committed value has the hash that its header names",
    fast=True,
    features=(),
    byzantine_writers=2,
    writer_attacks=("wrong_value",),
)
def _value_unchecked(patches: Patches) -> None:
    patches.set(commit, "check_value", lambda header, salted: None)
    patches.set(commit, "check_value_of", lambda header, salted: None)
    patches.set(certificate, "check_value", lambda header, salted: None)


# --- reads ---


@add("3, read: expired entries are reported like any other", features_add=("expire",))
def _expired_hidden(patches: Patches) -> None:
    @patches.around_answer(m.Read)
    @patches.around_answer(m.ReadFull)
    def mutant(read: Any, node: Node, request: m.Request, now_us: int, *client: bytes | None) -> m.Reply:
        current = node.slots.current
        hidden = {s: h for s, h in current.items() if 0 < header_expires_at(h.header) <= now_us}
        for slot in hidden:
            del current[slot]
        reply: m.Reply = read(node, request, now_us, *client)
        current.update(hidden)
        return reply
