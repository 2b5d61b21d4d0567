"""Mutants of mode primary (§10): how nodes store and forward."""

from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.node.forwarding import Forwarding
from quorumcache.core.node.handlers import admission, primary
from quorumcache.core.proofs.certificate import Verifier
from sim.base.patches import Patches, patched
from sim.protocol.mutants.base import add

AIM: Final[dict[str, Any]] = {"features_add": ("primary",), "keys": 1}


@add("10, put: a node stores the entry before it answers OK", fast=True, **AIM)
def _put_answers_and_does_not_store(patches: Patches) -> None:
    @patches.around(primary, "_accept")
    def mutant(accept: Any, node: Any, header: Any, stored: Any, now_us: int) -> Any:
        return (m.OK, 0, "") if header.stamp[-1] & 3 == 0 else accept(node, header, stored, now_us)


@add("10, put: a node keeps the higher of two entries", fast=True, **AIM)
def _older_put_overwrites(patches: Patches) -> None:
    patches.set(primary, "is_higher", lambda node, header: True)


@add(
    "10, order: of two entries with one stamp, a node keeps the one with the higher digest",
    features_add=("primary", "repair"),
    byzantine_writers=2,
)
def _first_of_two_under_a_stamp_stays(patches: Patches) -> None:
    def mutant(node: Any, header: Any) -> bool:
        before = node.slots.current.get(header.slot)
        return before is None or header.stamp > before.stamp

    patches.set(primary, "is_higher", mutant)


@add(
    "10, put: a node neither stores nor confirms an entry that is ahead of its clock",
    features_add=("primary", "shared_writer"),
    keys=1,
)
def _ahead_is_ok(patches: Patches) -> None:
    @patches.around(primary, "_accept")
    def mutant(accept: Any, node: Any, header: Any, stored: Any, now_us: int) -> Any:
        code, time_us, why = accept(node, header, stored, now_us)
        return (m.OK if code == m.AHEAD else code), time_us, why


def _unsigned(patches: Patches, kind: type[m.Request]) -> None:
    """Check no signatures while a node answers requests of this kind."""

    @patches.around_answer(kind)
    def mutant(answer: Any, node: Any, request: m.Request, now_us: int, client: bytes | None) -> m.Reply:
        with patched(Verifier, "is_signed", lambda self, key, message, signature: True):
            return answer(node, request, now_us, client)  # type: ignore[no-any-return]


@add("10, put: a node checks the writer's signature", byzantine_writers=2, **AIM)
def _put_unsigned(patches: Patches) -> None:
    _unsigned(patches, m.Put)


@add(
    "10, put: a node checks the writer's rights, and refuses revoked writers",
    features_add=("primary", "revoke"),
    byzantine_writers=1,
)
def _put_ignores_rights(patches: Patches) -> None:
    patches.set(admission, "denial", lambda node, header, now_us, mode="quorum": "")


@add("10, forward: the first node that the client asks forwards what it stores", fast=True, **AIM)
def _never_forwards(patches: Patches) -> None:
    patches.set(Forwarding, "note", lambda self, slot, members, now_us: None)


@add(
    "10, forward: a node forwards again to peers that did not answer",
    features_add=("primary", "loss"),
)
def _forwards_once(patches: Patches) -> None:
    @patches.around(Forwarding, "_send")
    def mutant(send: Any, self: Forwarding, peer: int, queue: Any, now_us: int) -> None:
        send(self, peer, queue, now_us)
        queue.in_flight = {}


@add("10, forward: a node forwards to all others of the group", fast=True, **AIM)
def _forwards_to_one(patches: Patches) -> None:
    @patches.around(Forwarding, "note")
    def mutant(note: Any, self: Forwarding, slot: bytes, members: Any, now_us: int) -> None:
        note(self, slot, [peer for peer in members if peer != self.node.index][:1], now_us)


@add("10, forward: a node checks a forwarded entry as if it came from a client", liars=1, shards=4, **AIM)
def _forwards_unverified(patches: Patches) -> None:
    _unsigned(patches, m.Forward)


@add("10, forward: an older forwarded entry does not replace a newer one", liars=1, shards=4, **AIM)
def _older_forward_overwrites(patches: Patches) -> None:
    @patches.around_answer(m.Forward)
    def mutant(forward: Any, node: Any, request: m.Forward, now_us: int, client: bytes | None) -> m.Reply:
        with patched(primary, "is_higher", lambda node, header: True):
            return forward(node, request, now_us, client)  # type: ignore[no-any-return]


@add(
    "10: a node that was away takes the entries that it missed from its peers",
    features_add=("primary", "repair", "wipe"),
    faults=20,
)
def _no_catching_up(patches: Patches) -> None:
    patches.set(primary, "restore", lambda node, header, stored, now_us: m.OK)


@add("10, recovery: an older entry does not replace a newer one", features=("primary",), liars=1, shards=1)
def _restores_older(patches: Patches) -> None:
    @patches.around(primary, "restore")
    def mutant(restore: Any, node: Any, header: Any, stored: Any, now_us: int) -> int:
        with patched(primary, "is_higher", lambda node, header: True):
            return restore(node, header, stored, now_us)  # type: ignore[no-any-return]
