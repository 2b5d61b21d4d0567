"""Switches a running node to the cluster's next configuration, in step with the other nodes.

Two configurations (*epochs*) must never serve at once, or a read could miss a write. So each node first *seals* its
epoch: it stops serving, and signs a statement that it has stopped. Anybody who has the signed next configuration can
ask a node to seal. Sealed nodes tell each other, so the change completes even if that requester crashes. This module
also routes each request to the state of its epoch.

proofs/seals.py says how many seals are enough, node/upkeep/epoch_state.py what a node keeps, and ended_epoch.py what it
still answers for an ended epoch (§9).
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.succession import lacks_history, valid_configurations
from quorumcache.core.epoch_search import EpochSearch
from quorumcache.core.messages.epochs import (
    Shown,
    digest_of_document,
    packed,
    packed_documents,
    read_successor,
    signed_of,
)
from quorumcache.core.model import Sign, Verify
from quorumcache.core.node.lifecycle.ended_epoch import EndedEpoch
from quorumcache.core.node.lifecycle.key_record import KeyRecord
from quorumcache.core.node.node import Node
from quorumcache.core.node.split_requests import PIECE_COUNT, SplitRequest, cut
from quorumcache.core.node.upkeep.epoch_state import Carried, carry, stays_in
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.seals import EpochSealer, Seal, Step
from quorumcache.errors import ConfigurationError

#: A node that sealed sends the successor and the seals to the others. It repeats that after this time, which doubles
#: up to the maximum, until enough nodes have sealed.
TELL_US: Final = 50_000
TELL_US_MAX: Final = 1_000_000
#: A node that may have missed an epoch asks the others this many times, with this pause in between.
LOOKS_MAX: Final = 6
LOOK_US: Final = 10_000_000


class Moved(msgspec.Struct, frozen=True):
    """A node began its next epoch. If the epoch has no place for the node, `carried` is None."""

    before: Configuration
    step: Step
    carried: Carried | None


MakeNode = Callable[[Configuration, Verifier], Node]
Carry = Callable[[Node, Node, int], Carried]


def carry_in_memory(old: Node, new: Node, now_us: int) -> Carried:
    """Move the state of `old` to `new`, the node of the next epoch. Storage is not written."""
    return carry(old.slots, new.slots, new.key, now_us, new.verifier.chain)


class Membership:
    """Holds a node's state in the present epoch, and replaces that state when the next epoch begins.

    `node` is the node of the current epoch, and `handle` answers requests of any epoch. `make_node(configuration,
    verifier)` makes the node of a later epoch, as for a start with stored state, and `carry` fills it. `known` holds
    earlier configurations, the oldest first, and `steps` the changes that led from one of them to here. `remembered` is
    the successor for which the node sealed its present epoch before it restarted.

    lifecycle.py takes finished changes from `moved` and messages from `outbox`, which names nodes by their indices
    in `configuration`. It calls `wake` at `deadline_us`.
    """

    def __init__(
        self,
        node: Node,
        sign: Sign,
        verify: Verify,
        record: KeyRecord,
        make_node: MakeNode,
        *,
        first_id: int,
        known: Sequence[Configuration] = (),
        steps: Sequence[Step] = (),
        remembered: SignedConfiguration | None = None,
        carry: Carry = carry_in_memory,
    ) -> None:
        self.node = node
        self.configuration = node.configuration
        self.known = list(known)
        self.steps = list(steps)
        self.ended: EndedEpoch | None = None
        self.has_left = False
        self.moved: list[Moved] = []
        self.outbox: list[tuple[tuple[int, ...], m.Request]] = []
        self.deadline_us = 0
        self._sign = sign
        self._verify = verify
        self._record = record
        self._make_node = make_node
        self._carry = carry
        self._next_id = first_id
        self._told: dict[int, int] = {}
        self._tell_us = TELL_US
        self._tell_at_us = 0
        self._looks = 0
        self._looking: EpochSearch | None = None
        self._digest = self.configuration.digest
        self._serving: Node | EndedEpoch = node
        #: Digest of each configuration that has a successor -> the index of that change in `steps`.
        self._places = {step.successor.configuration.previous or b"": place for place, step in enumerate(self.steps)}
        self._ending = self._ending_of(self.configuration, remembered)
        self.start_with(node)

    def start_with(self, node: Node) -> None:
        """Use `node` as the state of the present epoch. Call this before the first request."""
        self.node = self._serving = node
        if self._ending.is_sealed:
            self._end()

    # --- requests ---

    def handle(self, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply:
        """Answer one request. See `Node.handle`."""
        if request.configuration == self._digest and type(request) not in _ABOUT_EPOCHS:
            return self._serving.handle(request, now_us, client)
        if isinstance(request, m.Follow):
            return self._follow(request, now_us)
        if isinstance(request, m.SealEpoch):
            return self._seal(request, now_us)
        if isinstance(request, m.Report | m.ExactReport) and self._may_report(request, client):
            return self.node.handle(msgspec.structs.replace(request, configuration=self._digest), now_us)
        ended = self.ended
        if ended is not None and request.configuration == ended.node.configuration.digest:
            if isinstance(request, m.Report | m.ExactReport) and ended.may_ask(client):
                self.node.slots.hand_over(number=request.shard)
            return ended.handle(request, now_us, client)
        if request.configuration in self._places or request.configuration == self.successor_digest:
            return m.Reject(
                request.id, now_us, m.SEALED, "that epoch has ended here, or not begun yet: ask for the next epoch"
            )
        return self.node.handle(request, now_us, client)

    def cut(self, request: m.Request, piece_count: int = PIECE_COUNT) -> SplitRequest | None:
        """Return the request in a form that `go_on` works on in pieces, or None if it can be answered at once."""
        serving = self._serving
        if isinstance(serving, Node) and request.configuration == self._digest:
            return cut(serving, request, piece_count)
        return None

    def go_on(self, piecewise: SplitRequest, now_us: int, client: bytes | None = None) -> m.Reply | None:
        """Work on the next piece of a request. Return the reply after the last piece, and None before.

        If the node has sealed its epoch or begun another one, the request is answered as if it had just arrived.
        """
        if self._serving is piecewise.node:
            return piecewise.step(now_us, client)
        piecewise.finished = True
        return self.handle(piecewise.request, now_us, client)

    def _may_report(self, request: m.Report | m.ExactReport, client: bytes | None) -> bool:
        """Return whether this node may answer a joining node that asks the members of the epoch before.

        The node has to have stayed in the shard, and to have recovered it. Its present state is then as good as the
        state at its seal: an entry is only ever replaced by a higher one, or by a floor that covers it.
        """
        if self.has_left or request.shard >= len(self.node.slots.shards):
            return False
        if client is not None and self.configuration.node_by_key(client) is None:
            return False
        before = next((each for each in self.known if each.digest == request.configuration), None)
        if before is None or not stays_in(self.configuration, before, request.shard, self.node.key):
            return False
        slots = self.node.slots
        if isinstance(request, m.ExactReport):
            return bool(slots.instances.prefixes) and not slots.instances.is_unsure(request.shard)
        return not slots.shards[request.shard].recovering

    def serves(self, digest: bytes) -> bool:
        """Return whether a client with this configuration may open a session. Old ones may, to ask what followed."""
        return digest == self._digest or digest in self._places or digest == self.successor_digest

    def is_client(self, key: bytes) -> bool:
        """Return whether this key may open a session: this epoch, the next or the previous one names it."""
        configurations = [self.configuration, *self.known[-1:]]
        if self._ending.successor is not None:
            configurations.append(self._ending.successor.configuration)
        return any(configuration.is_client(key) for configuration in configurations)

    @property
    def is_sealed(self) -> bool:
        """Return whether the node has sealed its epoch and waits for other nodes to do so."""
        return self._ending.is_sealed and not self.has_left

    @property
    def is_serving(self) -> bool:
        """Return whether the node answers clients: it has neither sealed its epoch nor left the cluster."""
        return self._serving is self.node

    @property
    def successor_digest(self) -> bytes:
        """Return the digest of the successor for which the node sealed its epoch, or nothing."""
        return b"" if self._ending.successor is None else self._ending.successor.configuration.digest

    def _follow(self, request: m.Follow, now_us: int) -> m.Reply:
        place = self._places.get(request.configuration)
        asked = [i for i, x in enumerate(self.known) if x.digest == request.configuration] if request.history else []
        is_unknown_epoch = place is None and request.configuration != self._digest
        if is_unknown_epoch and not asked:
            return m.Reject(
                request.id,
                now_us,
                m.WRONG_CONFIGURATION,
                f"this node knows no configuration {request.configuration.hex()[:16]}; it works under epoch "
                f"{self.configuration.epoch}, configuration {self._digest.hex()[:16]}",
            )
        before: list[bytes] = []
        if request.history:
            before = packed_documents(self.known[: asked[0] if asked else None][::-1])
        steps = [] if place is None else packed(self.steps[place:])
        sealed = None
        if request.configuration == self._digest and self._ending.successor is not None:
            sealed = Shown(signed_of(self._ending.successor), list(self._ending.seals))
        return m.FollowReply(request.id, now_us, steps, sealed, before)

    def _seal(self, request: m.SealEpoch, now_us: int) -> m.Reply:
        place = self._places.get(request.configuration)
        digest = digest_of_document(request.successor.document)
        try:
            if place is not None:
                step = self.steps[place]
                if step.successor.configuration.digest == digest:
                    return m.SealReply(request.id, now_us, list(step.seals), True)
                raise ConfigurationError(
                    f"epoch {step.successor.configuration.epoch} has begun, with configuration "
                    f"{step.successor.configuration.digest.hex()[:16]}: the request names another one"
                )
            if request.configuration != self._digest:
                raise ConfigurationError(
                    f"this node works under epoch {self.configuration.epoch}, configuration {self._digest.hex()[:16]}"
                )
            if digest != self.successor_digest:
                self.seal(read_successor(request.successor, self.configuration, self._verify), now_us)
            self._take(request.seals, now_us)
        except ConfigurationError as problem:
            return m.Reject(request.id, now_us, m.NOT_ALLOWED, str(problem)[:400])
        place = self._places.get(request.configuration)
        seals = self._ending.seals if place is None else self.steps[place].seals
        return m.SealReply(request.id, now_us, list(seals), place is not None)

    # --- ending and beginning ---

    def _ending_of(self, configuration: Configuration, remembered: SignedConfiguration | None = None) -> EpochSealer:
        remember = partial(self._record.remember, configuration)
        return EpochSealer(configuration, self.node.key, self._sign, self._verify, remember, remembered=remembered)

    def seal(self, signed: SignedConfiguration, now_us: int) -> None:
        """End the epoch with this successor. Raises ConfigurationError, and changes nothing, if that is not allowed."""
        was_sealed = self._ending.is_sealed
        self._ending.seal(signed)
        if not was_sealed:
            self._end()
            self._tell_us = TELL_US
            self._tell_at_us = now_us
            self.deadline_us = now_us

    def request_to_itself(self) -> m.SealEpoch | None:
        """Return the request that completes the change, if the node has sealed and no other node could answer it."""
        signed = self._ending.successor
        if signed is None or self.has_left or len(self.configuration.nodes) > 1:
            return None
        return m.SealEpoch(self._new_id(), self._digest, signed_of(signed), [])

    def _end(self) -> None:
        if self.ended is not None and self.ended.node is not self.node:
            self.ended.forget()
        self.ended = self._serving = EndedEpoch(self.node, self._ending)

    def _take(self, seals: Sequence[Seal], now_us: int) -> None:
        if self.has_left or not self._ending.is_sealed:
            return
        self._ending.take(seals)
        step = self._ending.step
        if step is not None:
            self._begin(step, now_us)

    def advance(self, steps: Sequence[Step], now_us: int) -> None:
        """Seal and begin each epoch in `steps`. The first one follows the present configuration.

        Raises ConfigurationError if a step is not valid, or if the node has sealed for another successor.
        """
        for step in steps:
            if self.has_left:
                return
            before = self._digest
            self.seal(step.successor, now_us)
            self._take(step.seals, now_us)
            if self._digest == before and not self.has_left:
                raise ConfigurationError(f"the step to epoch {step.successor.configuration.epoch} lacks seals")

    def _begin(self, step: Step, now_us: int) -> None:
        before = self.configuration
        after = step.successor.configuration
        self._record.began(before, step)
        self._places[self._digest] = len(self.steps)
        self.steps.append(step)
        self._looking = None
        self._looks = 0
        self._told.clear()
        self.outbox.clear()
        if after.node_by_key(self.node.key) is None:
            self.has_left = True
            self.moved.append(Moved(before, step, None))
            return
        self.known.append(before)
        old = self.node
        verifier = Verifier(self._verify, valid_configurations(after, self.known))
        self.node = self._serving = self._make_node(after, verifier)
        self.node.evidence, self.node.accused = old.evidence, old.accused  # A proof convicts in every epoch.
        self.node.loads = old.loads.in_epoch(after, now_us)
        carried = self._carry(old, self.node, now_us)
        if self.ended is not None:
            self.ended.note_next_epoch(now_us)
        self.configuration = after
        self._digest = after.digest
        self._ending = self._ending_of(after)
        self.moved.append(Moved(before, step, carried))
        if self._lacks_history:
            self.ask_for_next_epoch(now_us)

    # --- requests to other nodes ---

    def ask_for_next_epoch(self, now_us: int) -> None:
        """Ask the other nodes whether an epoch has begun that this node missed."""
        if self.has_left or self._ending.is_sealed:
            return
        if self._looking is None:
            self._looking = self._following(now_us)
            self._looks = 0
        self.deadline_us = min(self.deadline_us, self._looking.deadline_us)

    @property
    def _lacks_history(self) -> bool:
        return lacks_history(self.configuration, self.known)

    def _following(self, now_us: int) -> EpochSearch:
        return EpochSearch(self.configuration, self._verify, self._new_id, now_us, history=self._lacks_history)

    def _new_id(self) -> int:
        self._next_id = (self._next_id + 1) & ((1 << 63) - 1)
        return self._next_id

    @property
    def has_requests(self) -> bool:
        """Return whether the node has something to ask or tell the others."""
        return self.is_sealed or self._looking is not None

    def wake(self, now_us: int) -> None:
        """Tell the other nodes about the seal, or ask them about a missed epoch, if it is time."""
        if now_us < self.deadline_us:
            return
        self.deadline_us = now_us + LOOK_US
        own = self.node.index
        if self.is_sealed:
            signed = self._ending.successor
            if now_us >= self._tell_at_us and signed is not None:
                self._told.clear()
                seals = list(self._ending.seals)
                successor = signed_of(signed)
                for info in self.configuration.nodes:
                    if info.index != own:
                        request_id = self._new_id()
                        self._told[request_id] = info.index
                        self.outbox.append(((info.index,), m.SealEpoch(request_id, self._digest, successor, seals)))
                self._tell_at_us = now_us + self._tell_us
                self._tell_us = min(2 * self._tell_us, TELL_US_MAX)
            self.deadline_us = self._tell_at_us
        elif self._looking is not None:
            looking = self._looking
            if now_us >= looking.deadline_us:
                self._looks += 1
                is_confirmed = self._looks > 1 and looking.is_answered
                has_enough = self._looks > LOOKS_MAX or is_confirmed
                # Keep asking while earlier configurations are missing. Without them, older entries look forged.
                if has_enough and not self._lacks_history:
                    self._looking = None
                    return
                looking.wake(now_us, (own,))
                self.outbox += looking.outbox
                looking.outbox.clear()
            self.deadline_us = looking.deadline_us

    def receive(self, peer: int, reply: m.Reply, now_us: int) -> None:
        """Take another node's answer. Raises ConfigurationError if the node cannot follow a valid successor."""
        if self._told.get(reply.id) == peer:
            del self._told[reply.id]
            if isinstance(reply, m.SealReply):
                self._take(reply.seals, now_us)
            return
        looking = self._looking
        if looking is None:
            return
        is_true = looking.receive(peer, reply)
        self.outbox += looking.outbox
        looking.outbox.clear()
        if not is_true:
            return
        if len(looking.before) > len(self.known):
            self.known = looking.before[::-1]
            self.node.verifier.learn(valid_configurations(self.configuration, self.known))
            for earlier in self.known:
                self._record.know(earlier)
        if looking.steps:
            self.advance(looking.steps, now_us)
        elif looking.sealed:
            signed, seals = looking.sealed.pop()
            self.seal(signed, now_us)
            self._take(seals, now_us)

    def note_reply(self, reply: m.Reply, now_us: int) -> None:
        """Ask for the next epoch if another node's reply says that this epoch has ended."""
        if isinstance(reply, m.Reject) and reply.code == m.SEALED:
            self.ask_for_next_epoch(now_us)


_ABOUT_EPOCHS: Final = frozenset((m.Follow, m.SealEpoch))
