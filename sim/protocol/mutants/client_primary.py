"""Mutants of mode primary, at clients."""

from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.client.primary import write as writeback
from quorumcache.core.client.primary.in_order import InOrder
from quorumcache.core.client.primary.read import GetBatch
from quorumcache.core.client.primary.write import PutBatch
from quorumcache.core.proofs.certificate import Verifier
from sim.base.patches import Patches, patched
from sim.protocol.mutants.base import add
from sim.protocol.mutants.primary import AIM


def _later_ack(patches: Patches, change: Any) -> None:
    """Let clients wait for `change(ack)` copies instead of `ack`."""

    @patches.around(PutBatch, "__init__")
    def mutant(init: Any, self: PutBatch, context: Any, order: Any, ack: int, writes: Any, now_us: int) -> None:
        init(self, context, order, change(ack), writes, now_us)


@add("10, put: a write is complete when `ack` nodes have stored it, not one", fast=True, liars=0, **AIM)
def _acknowledged_before_copies(patches: Patches) -> None:
    _later_ack(patches, lambda ack: 1)


@add(
    "10, forward: the client's first node forwards the write, even if only a repeated request reaches that node",
    features_add=("primary", "loss"),
)
def _asked_again_does_not_forward(patches: Patches) -> None:
    def mutant(self: PutBatch, node: int) -> None:
        request = self._request
        fields = {name: getattr(request, name) for name in request.__struct_fields__}
        fields["forward"] = len(self._asked) == 1 or len(self._asked) > self._tally.needed
        self._context.send((node,), m.Put(**fields))

    patches.set(PutBatch, "_ask", mutant)


@add("10, put and get: a client asks another node if one is silent", fast=True, liars=1, shards=4, **AIM)
def _no_failover(patches: Patches) -> None:
    @patches.around(InOrder, "_ask_more")
    def mutant(ask_more: Any, self: Any) -> None:
        if not self._asked:
            ask_more(self)


@add(
    "10, put: a client does not wait for a node that keeps claiming to have something newer",
    features=("primary",),
    liars=1,
    byzantine_writers=0,
    shards=4,
    keys=4,
    operations=10,
    topology="rack",
    op_time_ms=500,
)
def _newer_for_ever(patches: Patches) -> None:
    patches.set(PutBatch, "_doubted", lambda self, write: [])


@add("10, put: a client ignores a claimed time that is ahead of all clocks", liars=1, shards=4, **AIM)
def _believes_any_time(patches: Patches) -> None:
    @patches.around(PutBatch, "_take")
    def mutant(take: Any, self: PutBatch, node: int, reply: m.PutReply, now_us: int) -> bool:
        return take(self, node, reply, now_us + (1 << 56))  # type: ignore[no-any-return]


@add("10, get: an entry without its writer's signature counts as no entry", liars=1, shards=4, **AIM)
def _get_unverified(patches: Patches) -> None:
    @patches.around(GetBatch, "_take")
    def mutant(take: Any, self: GetBatch, node: int, part: Any, reply: Any, now_us: int) -> None:
        with patched(Verifier, "is_signed", lambda self, key, message, signature: True):
            take(self, node, part, reply, now_us)


@add(
    "10, put: a write that ran out of time or was rejected may have taken effect",
    features_add=("primary", "partition"),
    faults=30,
)
def _unknown_is_failed(patches: Patches) -> None:
    patches.set(writeback, "UNKNOWN", "unavailable")
