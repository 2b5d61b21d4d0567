"""Attacks of Byzantine writers with requests for many headers (§17, "Together").

They extend the schemes in adversary/exact.py, which send one header in each request.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.model import STAMP_AT, Grant, digest_of, header_slot, slot_of, slot_parts
from quorumcache.core.proofs.ballots import SignedTogether
from quorumcache.core.proofs.certificate import exact_grant_string, intent_string, vote_string
from sim.protocol.adversary.exact import BITMAP, ExactProposal, ballot_for, last_of, new_proposal, play_round
from sim.protocol.adversary.writers import ByzantineWriter, Scheme, after
from sim.protocol.world.split_requests import told_in

#: Correct clients use only one or two exact keys. The adversary fills its batches with up to so many new keys.
_OWN_KEYS_MAX: Final = 4

#: The votes or grants of q nodes.
Quorum = tuple[Grant, ...]


class BatchProposal:
    """Proposals for slots of one group that share their requests and signatures.

    Each of the `proposals` also gets its own part of the votes and grants, so it can go on alone.
    """

    def __init__(self, writer: ByzantineWriter, proposals: list[ExactProposal]) -> None:
        self.writer = writer
        self.proposals = proposals
        self.configuration = writer.configuration
        self.group = proposals[0].group
        self.members = list(self.group.members)
        self.headers = [each.header for each in proposals]
        self.salted = [each.salted for each in proposals]
        head = (self.configuration.digest, self.group.id)
        intents = SignedTogether([intent_string(*head, each.root) for each in proposals])
        self.signature = writer.key.sign(intents.string)
        for proposal, tail in zip(proposals, intents.tails(), strict=True):
            proposal.signature = self.signature + tail
        self.to_vote, self.to_grant = (
            SignedTogether([string(*head, each.root, each.header[STAMP_AT]) for each in proposals])
            for string in (vote_string, exact_grant_string)
        )
        #: By node: the signatures that cover all headers. The adversary's nodes sign anything.
        self.votes = proposals[0].signed_by_liars(self.to_vote.string)
        self.grants = proposals[0].signed_by_liars(self.to_grant.string)

    def vote(self, nodes: list[int]) -> None:
        """Ask `nodes` for their votes, with or without the values."""
        salted = self.writer.draw.choice(([], self.salted))
        self._ask(m.VoteAll(*self._head(), self.headers, salted, self.signature), nodes)

    def lock(self, nodes: list[int], change: Callable[[Quorum], Quorum] = tuple) -> None:
        """Ask `nodes` to lock the headers, if there are q votes. `change` may falsify the votes."""
        if votes := self._quorum_of(self.votes):
            self._ask(m.LockAll(*self._head(), self.headers, self.salted, self.signature, change(votes)), nodes)

    def commit(self, nodes: list[int], change: Callable[[Quorum], Quorum] = tuple) -> None:
        """Ask `nodes` to store the headers, if there are q grants. `change` may falsify the grants."""
        if grants := self._quorum_of(self.grants):
            slots = [header_slot(header) for header in self.headers]
            request = m.CommitAll(*self._head(), slots, self.to_grant.leaves, change(grants))
            self.writer.send_in(self.configuration, request, nodes)

    def _head(self) -> tuple[int, bytes, bytes]:
        return self.writer.new_id(), self.configuration.digest, self.group.id

    def _quorum_of(self, signed: dict[int, Grant]) -> Quorum:
        q = self.configuration.q
        return tuple(signed[node] for node in sorted(signed)[:q]) if len(signed) >= q else ()

    def _ask(self, request: m.VoteAll | m.LockAll, nodes: list[int]) -> None:
        self.writer.exact[request.id] = partial(self._take, request)
        self.writer.send_in(self.configuration, request, nodes)

    def _take(self, request: m.VoteAll | m.LockAll, sender: int, reply: m.Reply) -> None:
        if not isinstance(reply, m.BallotsReply) or len(reply.codes) != len(self.proposals):
            return
        node = self.writer.sender_in(self.configuration, sender)
        is_grant = isinstance(request, m.LockAll)
        if node in self.members and not any(reply.codes):
            (self.grants if is_grant else self.votes).setdefault(node, Grant(node, BITMAP, reply.signature))
        for proposal, told in zip(self.proposals, told_in(request, reply), strict=True):
            proposal.take(sender, proposal.header[STAMP_AT], is_grant, told)


def _slots_of_one_group(writer: ByzantineWriter) -> list[bytes]:
    """Return a slot that correct clients use, and any number of others in its group, in a random order."""
    slot = writer.draw.choice(writer.exact_slots)
    group_of = writer.configuration.group_of
    own = [slot_of(slot_parts(slot)[0], b"own %d" % writer.new_id()) for _ in range(_OWN_KEYS_MAX)]
    others = [each for each in (*writer.exact_slots, *own) if each != slot and group_of(each) is group_of(slot)]
    slots = [slot, *writer.some(others, 0)]
    writer.draw.shuffle(slots)
    return slots


def _proposals_for(writer: ByzantineWriter, slots: Sequence[bytes]) -> list[ExactProposal]:
    # The adversary's own keys expire. Nodes evict no exact entry, so these could otherwise fill a small node for ever.
    return [new_proposal(writer, slot, last_of(writer, slot), expires=slot not in writer.exact_slots) for slot in slots]


def _rival_batches(writer: ByzantineWriter) -> None:
    """Propose several batches for the same slots, one shortly after the other.

    Each gets locks and commits at some of the nodes. Some headers also go on alone, in their first ballot or a later
    one.
    """
    slots = _slots_of_one_group(writer)
    delay_us = 1
    for _ in range(writer.draw.choice((1, 2, 3))):
        after(writer, delay_us, partial(_play_batch, writer, writer.draw.choice((slots, writer.some(slots)))))
        delay_us += writer.pause_us() * writer.draw.choice((0, 1, 2, 3))


def _play_batch(writer: ByzantineWriter, slots: list[bytes]) -> None:
    draw = writer.draw
    step_us = writer.pause_us()
    batch = BatchProposal(writer, _proposals_for(writer, slots))
    late_us = draw.choice((0, 0, step_us, writer.configuration.op_time_us, 3 * writer.configuration.op_time_us))
    batch.vote(batch.members)
    after(writer, step_us, lambda: batch.lock(writer.some(batch.members, draw.choice((1, writer.configuration.q)))))
    after(writer, 2 * step_us + late_us, lambda: batch.commit(writer.some(batch.members, 2)))
    alone = draw.choice(batch.proposals)
    if draw.random() < 0.5:
        ballot = draw.choice((alone.header[STAMP_AT], ballot_for(writer, alone, 2 * step_us)))
        play_round(writer, alone, ballot, batch.members, 2 * step_us)
    # By then, some nodes may have locked a rival.
    after(writer, 8 * step_us, lambda: batch.commit(batch.members))


# --- batches that no correct client would send ---


def _send_everywhere(batch: BatchProposal, before_lock: Callable[[], None] = lambda: None) -> None:
    """Take the batch through all steps at all nodes. Call `before_lock` when the votes should have arrived."""
    writer = batch.writer
    step_us = batch.writer.pause_us()
    batch.vote(batch.members)
    after(writer, step_us, before_lock)
    after(writer, step_us + 1, lambda: batch.lock(batch.members))
    after(writer, 2 * step_us, lambda: batch.commit(batch.members))


def _other_value(writer: ByzantineWriter) -> None:
    """Get votes for a batch, and then send a value for the lock that does not match its header."""
    batch = BatchProposal(writer, _proposals_for(writer, _slots_of_one_group(writer)))

    def swap() -> None:
        batch.salted = list(batch.salted)
        place = writer.draw.randrange(len(batch.salted))
        batch.salted[place] = writer.draw.randbytes(len(batch.salted[place]))

    _send_everywhere(batch, swap)


def _other_writer(writer: ByzantineWriter) -> None:
    """Put another writer's name into the first header of a batch, into its last one, or into all."""
    proposals = _proposals_for(writer, _slots_of_one_group(writer))
    victim = writer.draw.choice([each.key for each in writer.configuration.writers if each.key != writer.key.public])
    for proposal in writer.draw.choice((proposals[:1], proposals[-1:], proposals)):
        proposal.header = proposal.header.replace(writer.key.public, victim, 1)
        proposal.root = merkle.root_of(digest_of(proposal.header))
    _send_everywhere(BatchProposal(writer, proposals))


def _unsigned_lock(writer: ByzantineWriter) -> None:
    """Get votes for a batch, and then ask for the lock with a false signature of the writer."""
    batch = BatchProposal(writer, _proposals_for(writer, _slots_of_one_group(writer)))

    def spoil() -> None:
        batch.signature = writer.draw.randbytes(len(batch.signature))

    _send_everywhere(batch, spoil)


def _too_few_signatures(writer: ByzantineWriter) -> None:
    """Leave out one of the q votes or grants, or send another one twice in its place."""
    batch = BatchProposal(writer, _proposals_for(writer, _slots_of_one_group(writer)))
    is_repeated = writer.draw.random() < 0.5
    step_us = writer.pause_us()

    def fewer(quorum: Quorum) -> Quorum:
        return (quorum[0], *quorum[:-1]) if is_repeated else quorum[:-1]

    batch.vote(batch.members)
    if writer.draw.random() < 0.5:
        after(writer, step_us, lambda: batch.lock(batch.members, fewer))
    else:
        after(writer, step_us, lambda: batch.lock(batch.members))
        after(writer, 2 * step_us, lambda: batch.commit(batch.members, fewer))


def _borrowed_signatures(writer: ByzantineWriter) -> None:
    """Pass off the votes for a batch as the votes for a rival batch, or as grants."""
    slots = _slots_of_one_group(writer)
    batch = BatchProposal(writer, _proposals_for(writer, slots))

    def as_votes() -> None:
        rival = BatchProposal(writer, _proposals_for(writer, slots))
        rival.votes = batch.votes
        rival.lock(rival.members)

    def as_grants() -> None:
        batch.grants = dict(batch.votes)

    _send_everywhere(batch, writer.draw.choice((as_votes, as_grants)))


BATCH_SCHEMES: Final[dict[str, Scheme]] = {
    "rival_batches": _rival_batches,
    "batch_with_other_value": _other_value,
    "batch_of_other_writer": _other_writer,
    "batch_with_unsigned_lock": _unsigned_lock,
    "batch_with_too_few_signatures": _too_few_signatures,
    "batch_with_borrowed_signatures": _borrowed_signatures,
}
