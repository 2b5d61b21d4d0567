"""Mutants of epochs (§9): seals, the state that nodes keep, and nodes that join."""

from collections.abc import Callable
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.config.succession import check_link
from quorumcache.core.node.lifecycle import Lifecycle, membership
from quorumcache.core.node.lifecycle.ended_epoch import EndedEpoch
from quorumcache.core.node.lifecycle.membership import Membership
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep import epoch_state
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.proofs import seals
from quorumcache.core.proofs.seals import Seals
from sim.base.key_record import SealMemory
from sim.base.patches import Patches
from sim.protocol.mutants.base import add
from sim.protocol.mutants.nodes import commit_rules

EPOCHS: Final = ("epochs",)
_EXACT: Final = ("epochs", "exact", "contention", "client_crash", "loss")
_BUSY: Final = ("types", "revoke", "wipe", "ambush", "rolling")
#: Features that excuse the loss of a write, or hide it.
_QUIET: Final = (
    "wipe",
    "ambush",
    "rolling",
    "evict",
    "expire",
    "delete",
    "lull",
    "few_promises",
    "partition",
    "one_way",
)
CALM: Final[dict[str, Any]] = {
    "features_drop": (*_QUIET, "one_way", "crash", "slow"),
    "liars": 0,
    "byzantine_writers": 0,
}


# --- seals ---


@add("9: a sealed node is silent", fast=True, features_add=EPOCHS)
def _no_seal(patches: Patches) -> None:
    def mutant(self: Membership) -> None:
        self.ended = EndedEpoch(self.node, self._ending)

    patches.set(Membership, "_end", mutant)


@add("9: a node gives no answers in an epoch that has ended", fast=True, features_add=EPOCHS)
def _old_configuration_accepted(patches: Patches) -> None:
    def mutant(self: EndedEpoch, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply:
        return self.node.handle(request, now_us)

    patches.set(EndedEpoch, "handle", mutant)


@add("9: an epoch begins when 2f+1 nodes of every group have sealed, not 2f", fast=True, scenario="two_halves")
def _seal_by_2f(patches: Patches) -> None:
    @patches.around(Seals, "__init__")
    def mutant(init: Any, self: Seals, before: Any, *rest: Any) -> None:
        init(self, before, *rest)
        self._missing = dict.fromkeys(before.groups, before.q - 1)


@add(
    "9: the record of seals is stored beside the key and survives every restart",
    fast=True,
    scenario="restart_while_sealed",
)
def _seal_forgotten(patches: Patches) -> None:
    patches.set(SealMemory, "remembered", lambda self, before: None)


@add(
    "9: a node stores for which successor it seals before it signs the seal", fast=True, scenario="restart_while_sealed"
)
def _seal_not_noted(patches: Patches) -> None:
    patches.set(SealMemory, "remember", lambda self, before, successor: None)


# --- state that nodes keep ---


@add(
    "9: a node keeps the floors of the shards that it still serves",
    features_add=(*EPOCHS, "evict", "delete"),
    keys=4,
    features_drop=("types",),
)
def _floors_left_behind(patches: Patches) -> None:
    @patches.around(membership, "carry")
    def mutant(carry: Any, old: Slots, new: Slots, *rest: Any) -> Any:
        carried = carry(old, new, *rest)
        for shard in new.shards:
            if shard.number not in carried.joined:
                shard.floor_us = shard.plain_floor_us = 0
        return carried


@add("9: a node keeps its open promises in the next epoch", fast=True, scenario="stamp_of_before")
def _promises_left_behind(patches: Patches) -> None:
    @patches.around(membership, "carry")
    def mutant(carry: Any, old: Slots, new: Slots, *rest: Any) -> Any:
        carried = carry(old, new, *rest)
        new.open.clear()
        new.promises.clear()
        return carried


@add(
    "5.5: a node that activates an epoch drops the entries of revoked writers",
    fast=True,
    features_add=EPOCHS,
    writer_attacks=("plain", "subset", "hoard"),
    byzantine_writers=1,
)
def _hoard_stays(patches: Patches) -> None:
    def mutant(old: Slots, after: Any, counting: Any) -> dict[bytes, None]:
        stored = old.current.items()
        gone = [slot for slot, each in stored if each.batch.certificate.configuration not in counting]
        return dict.fromkeys(map(old.place_of, gone))

    patches.set(epoch_state, "_uncounted", mutant)


# --- rights ---


@add(
    "5.5: nodes refuse a revoked writer at commit too, not only at prepare",
    features=("revoke", "lateness"),
    writer_attacks=("lurk", "hoard"),
    byzantine_writers=2,
)
def _policy_at_prepare_alone(patches: Patches) -> None:
    commit_rules(patches, rights="never")


# --- nodes that join ---


@add("9: a node recovers the shards that it joins", features_add=EPOCHS, **CALM)
def _joins_without_recovery(patches: Patches) -> None:
    @patches.around(Lifecycle, "_begin_epoch")
    def mutant(begin: Any, self: Lifecycle, joining: Any, now_us: int) -> None:
        slots = self.membership.node.slots
        for number in (number for _, numbers in joining for number in numbers):
            slots.activate(slots.shards[number])
        begin(self, joining, now_us)


@add("9: a node that joins needs reports of q previous members, not f+1", fast=True, scenario="joined_on_hearsay")
def _joins_from_f_plus_1(patches: Patches) -> None:
    @patches.around(Recovery, "__init__")
    def mutant(init: Any, self: Recovery, node: Any, started_us: int, *, before: Any = None, **more: Any) -> None:
        init(self, node, started_us, before=before, **more)
        if before is not None:
            self._q = before.f + 1


@add(
    "7: if a node has served a shard that it joined and then loses its state, it waits and asks the current members",
    fast=True,
    scenario="answer_of_who_joined",
)
def _lost_answers_not_noted(patches: Patches) -> None:
    _notes_nothing(patches)


def _notes_nothing(patches: Patches) -> None:
    patches.set(SealMemory, "has_served", lambda self, configuration: False)
    patches.set(SealMemory, "has_joined", lambda self, before: False)


@add("9: a node that joins sets its floor only after it has the seals", fast=True, scenario="stamp_of_before")
def _joins_with_an_early_floor(patches: Patches) -> None:
    @patches.around(membership, "carry")
    def mutant(carry: Any, old: Slots, new: Slots, key: bytes, now_us: int, counting: Any) -> Any:
        return carry(old, new, key, now_us - 500_000, counting)

    _joins_with_floor(patches, lambda now_us: now_us - 500_000)


def _joins_with_floor(patches: Patches, floor_us: Callable[[int], int]) -> None:
    @patches.around(Lifecycle, "_start_empty")
    def mutant(start: Any, self: Lifecycle, now_us: int) -> Any:
        node, joining = start(self, now_us)
        for number in (number for _, numbers in joining for number in numbers):
            node.slots.shards[number].floor_us = node.slots.shards[number].plain_floor_us = floor_us(now_us)
        return node, joining


# --- compare-and-set ---


@add(
    "17, epochs: a node keeps its votes and locks in the next epoch",
    features_add=_EXACT,
    features_drop=_BUSY,
    liars=1,
)
def _locks_left_behind(patches: Patches) -> None:
    patches.set(Instances, "take_over", lambda self, other: None)


@add(
    "17, epochs: a revocation for old versions drops the writer's locks, which nobody may finish",
    fast=True,
    scenario="revoked_lock",
)
def _revoked_locks_stay(patches: Patches) -> None:
    patches.set(epoch_state, "_drop_locks", lambda instances, old, after: None)


@add(
    "17, epochs: a node that joins a group does not vote until it knows the group's locks",
    fast=True,
    scenario="lock_of_before",
)
def _votes_before_it_asked(patches: Patches) -> None:
    patches.set(Instances, "join", lambda self, numbers: self.silent.difference_update(numbers))


@add(
    "17, epochs: a node that joins a group learns the group's locks, not only its entries",
    fast=True,
    scenario="lock_of_before",
)
def _joins_without_locks(patches: Patches) -> None:
    @patches.around(ExactRecovery, "_take")
    def mutant(take: Any, self: Any, active: Any, report: Any, reply: Any) -> None:
        if self._before is not None:
            for item in reply.items:
                item.locked = None
            reply.items = [item for item in reply.items if item.entry is not None]
        take(self, active, report, reply)


@add(
    "17, epochs: a node that joins a group does not vote in earlier ballots",
    fast=True,
    scenario="ballot_of_before",
)
def _votes_in_old_ballots(patches: Patches) -> None:
    @patches.around(membership, "carry")
    def mutant(carry: Any, old: Slots, new: Slots, *rest: Any) -> Any:
        carried = carry(old, new, *rest)
        for number in carried.joined:
            new.shards[number].floor_us = new.shards[number].plain_floor_us = 0
        return carried

    _joins_with_floor(patches, lambda now_us: 0)


@add(
    "17, epochs: if a node has voted after joining and then loses its state, it waits and asks the current members",
    fast=True,
    scenario="votes_of_who_joined",
)
def _lost_votes_not_noted(patches: Patches) -> None:
    _notes_nothing(patches)


# --- following an epoch ---


@add(
    "9: a node or client that follows an epoch checks its seals, not only its signatures",
    features=("epochs", "partition", "one_way"),
    liars=1,
    lies=("unsealed_step",),
    lie_percent=100,
)
def _follows_signatures_alone(patches: Patches) -> None:
    def mutant(step: Any, after: Any, verify: Any) -> Any:
        check_link(step.successor, after, verify)
        return step.successor.configuration

    patches.set(seals, "check_step", mutant)
