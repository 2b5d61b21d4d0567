"""Moves a running cluster to its next epoch, for `quorumcache admin apply`.

As soon as one node has the signed successor, the nodes can finish the change by themselves. This module makes it
faster: it asks all nodes at once, passes their seals on, and reports the progress. It may be stopped and repeated at
any time.
"""

import itertools
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.succession import check_link
from quorumcache.core.epoch_search import EpochSearch
from quorumcache.core.messages.epochs import signed_of
from quorumcache.core.proofs.seals import Seal, Seals, Step, check_movable
from quorumcache.errors import ConfigurationError, printable
from quorumcache.net.dialing.peers import Detours, Peers
from quorumcache.wire.keys import verify

_CONNECT_S_MAX = 5.0
_AGAIN_S = 0.05
#: How long to wait for the nodes to say whether they have ended the epoch already. Later answers are not checked.
_SEAL_POLL_S = 0.5
#: How long to wait for the other nodes after the next epoch began on one. They follow by themselves.
_REST_S_MAX = 3.0


@dataclass(slots=True)
class Progress:
    """How far the nodes of the ending epoch are. Nodes are given by their indices."""

    #: Whether any node was asked to seal. A node may have sealed even if its answer never came.
    has_asked: bool = False
    #: Nodes that have sealed the epoch.
    sealed: set[int] = field(default_factory=set)
    #: Nodes that have begun the next epoch.
    begun: set[int] = field(default_factory=set)
    #: Node -> why it refuses to seal.
    refused: dict[int, str] = field(default_factory=dict)
    #: Node -> why it cannot be reached.
    unreachable: dict[int, str] = field(default_factory=dict)
    #: How many groups have too few seals.
    lacking: int = 0
    #: The time from the first request to seal until the next epoch began on some node; 0 before that.
    paused_s: float = 0.0

    def is_done(self, configuration: Configuration) -> bool:
        """Return whether all nodes are in the next epoch, except those that refuse or cannot be reached."""
        others = {*self.begun, *self.refused, *self.unreachable}
        return bool(self.begun) and len(others) == len(configuration.nodes)


def cannot_seal(configuration: Configuration, away: set[int]) -> int:
    """Return how many groups would have fewer than q members left if the nodes in `away` were missing.

    The epoch can end only if the result is 0.
    """
    groups = configuration.groups.values()
    return sum(len(set(group.members) - away) < configuration.q for group in groups)


async def move(
    before: Configuration,
    signed: SignedConfiguration,
    *,
    timeout_s: float,
    on_progress: Callable[[Progress], None],
) -> Progress:
    """Move the nodes of `before` to the successor. Return when `Progress.is_done`, or after `timeout_s`.

    If too few nodes can be reached, no node is asked to seal, and `has_asked` of the result is False.

    Raises ConfigurationError, before any node is asked to seal, in three cases. The successor is not valid after
    `before`, the change needs stopped nodes, or a node has ended the epoch for another successor.
    """
    check_link(signed, before, verify)
    check_movable(signed.configuration, before)
    progress = Progress()
    seals = Seals(before, signed.configuration.digest, verify)
    successor = signed_of(signed)
    first_id = next_id = int.from_bytes(os.urandom(7), "big")
    began_s = 0.0

    def receive(node: int, reply: m.Reply) -> None:
        if not first_id < reply.id <= next_id:  # A distant node answers after the request was repeated.
            return
        if isinstance(reply, m.SealReply):
            progress.sealed.add(node)
            progress.refused.pop(node, None)
            for seal in reply.seals:
                seals.add(Seal(seal.node, seal.signature))
            # Believe `begun` only if there are enough seals. A correct node in the next epoch sends them in its reply.
            if reply.begun and seals.complete:
                progress.begun.add(node)
                progress.paused_s = progress.paused_s or time.monotonic() - began_s
        elif isinstance(reply, m.Reject):
            progress.refused[node] = printable(reply.detail)

    async with Peers(before, [info.index for info in before.nodes], None) as peers:
        end_s = time.monotonic() + timeout_s
        # Wait longer for nodes that are down only if the others are too few.
        up = await peers.up(len(before.nodes), wait_s_max=1.0)
        if up < len(before.nodes) and cannot_seal(before, {i for i, link in peers.links.items() if not link.up}):
            await peers.up(len(before.nodes), wait_s_max=min(_CONNECT_S_MAX, timeout_s))
        await _check_not_ended(before, signed, peers)
        peers.on_reply = receive
        again_s = 0.0
        known = -1
        while True:
            down = {index: link for index, link in peers.links.items() if not link.up}
            progress.unreachable = {i: link.problem for i, link in down.items() if i not in progress.sealed}
            if not progress.sealed and cannot_seal(before, set(down)):
                progress.lacking = cannot_seal(before, set(down))
                return progress
            now_s = time.monotonic()
            began_s = began_s or now_s
            if now_s >= again_s or len(seals.found) > known:
                again_s, known = now_s + _AGAIN_S, len(seals.found)
                progress.has_asked = True
                for info in before.nodes:
                    if info.index in progress.begun:
                        continue
                    next_id += 1
                    request = m.SealEpoch(next_id, before.digest, successor, list(seals.found))
                    peers.send([((info.index,), request)])
            progress.lacking = len(seals.lacking)
            on_progress(progress)
            if progress.begun:
                end_s = min(end_s, began_s + progress.paused_s + _REST_S_MAX)
            if progress.is_done(before) or now_s >= end_s:
                return progress
            await peers.heard(min(_AGAIN_S, max(0.001, end_s - now_s)))


async def _check_not_ended(before: Configuration, signed: SignedConfiguration, peers: Peers) -> None:
    """Raise ConfigurationError if a node has ended the epoch for another successor.

    Administrators may have withdrawn the other successor in the belief that no node had it. If the remaining nodes
    sealed for `signed`, both successors could lack seals for ever.
    """
    ids = itertools.count(int.from_bytes(os.urandom(7), "big"))
    following = EpochSearch(before, verify, lambda: next(ids), 0, history=False)

    def receive(node: int, reply: m.Reply) -> None:
        following.receive(node, reply)

    peers.on_reply = receive
    following.wake(0, skipped={index for index, link in peers.links.items() if not link.up})
    peers.send(following.outbox)
    end_s = time.monotonic() + _SEAL_POLL_S
    while not following.is_answered and time.monotonic() < end_s:
        await peers.heard(max(0.001, end_s - time.monotonic()))
    for other in (*following.chain[:1], *(sealed.configuration for sealed, _ in following.sealed)):
        if other.digest != signed.configuration.digest:
            raise ConfigurationError(
                f"nodes have ended epoch {before.epoch} for another successor, {other.digest.hex()}, which enough "
                "administrators signed. The cluster moves there as soon as enough nodes run, and nowhere else. "
                "Nothing was changed. Draft this change again for the epoch after that"
            )


async def chain_from(
    trusted: Configuration, *, timeout_s: float, detours: Detours | None = None
) -> tuple[SignedConfiguration, ...]:
    """Return the configurations that follow a trusted one, each proven by seals.

    The result is empty if `trusted` is the latest, or if no node that knows more answers in time.
    """
    return tuple(step.successor for step in await steps_from(trusted, timeout_s=timeout_s, detours=detours))


async def steps_from(trusted: Configuration, *, timeout_s: float, detours: Detours | None = None) -> tuple[Step, ...]:
    """Do the same as `chain_from`, but return the steps with their seals. Each step has been verified."""
    first_id = int.from_bytes(os.urandom(7), "big")
    ids = itertools.count(first_id)
    following = EpochSearch(trusted, verify, lambda: next(ids), 0, history=False)
    async with Peers(trusted, [info.index for info in trusted.nodes], None, detours=detours) as peers:

        def receive(node: int, reply: m.Reply) -> None:
            following.receive(node, reply)

        peers.on_reply = receive
        end_s = time.monotonic() + timeout_s
        while time.monotonic() < end_s and not following.steps:
            following.wake(time.monotonic_ns() // 1000)
            peers.send(following.outbox)
            following.outbox.clear()
            await peers.heard(0.05)
            if following.is_answered:
                break
    return following.steps
