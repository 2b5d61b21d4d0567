"""The feature "forgery": a Byzantine node forges every type of message, in addition to its other lies.

It damages its answers at random (garbling.py), and passes damaged copies of requests on to the other nodes. For some
types it has planned forgeries too, which look real.
"""

from typing import Final

from msgspec.structs import replace

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.config import SignedConfiguration, amend
from quorumcache.core.messages.epochs import Signed, signed_of
from quorumcache.core.model import Entry, Grant, digest_of, header_slot, header_time, slot_of, stamp_of
from quorumcache.core.proofs.certificate import vote_string
from quorumcache.core.proofs.evidence import Witnessed, witness_string
from quorumcache.core.proofs.seals import Seal
from sim.protocol.adversary.accusations import false_proof
from sim.protocol.adversary.exact import BITMAP
from sim.protocol.adversary.garbling import Garbler
from sim.protocol.adversary.liar import Liar
from sim.protocol.adversary.lies import made_up
from sim.protocol.adversary.marks import with_false_mark

#: The node passes on each of its first requests of a type, and then ever fewer. So rare types get their share.
_PASSED_ON_SURELY: Final = 6
_GUESS_CHANCE: Final = 0.2
_SEAL_GAP_US: Final = 1_000_000


class Forger:
    """The forgeries of one node. It sends requests of its own until `stop`, and false answers for ever."""

    def __init__(self, node: Liar) -> None:
        self._node = node
        self._draw = draw = node.world.random(f"forger {node.number}")
        self._garbler = Garbler(draw)
        self._share = draw.choice((0.1, 0.4, 0.9))
        self._heard: dict[type, int] = {}
        self._is_stopped = False
        node.world.at(node.world.now_us + draw.randrange(_SEAL_GAP_US), self._ask_to_seal)

    def stop(self) -> None:
        """Send no further requests."""
        self._is_stopped = True

    def pass_on(self, request: m.Request) -> None:
        """Perhaps send a damaged copy of a request that the node has received to the other nodes."""
        count = self._heard[type(request)] = self._heard.get(type(request), 0) + 1
        if not self._is_stopped and self._draw.randrange(count) < _PASSED_ON_SURELY:
            forged = self._garbler.garbled(request)
            if forged != request:
                self._send(replace(forged, id=self._node.new_id()))

    def answer(self, source: int, request: m.Request, reply: m.Reply) -> m.Reply:
        """Return the reply to send instead of `reply`. Perhaps also answer a request that went to other nodes."""
        if self._draw.random() >= self._share:
            return reply
        if self._draw.random() < _GUESS_CHANCE:
            # Request ids are consecutive, so they are easy to guess.
            guessed = replace(reply, id=max(0, request.id + self._draw.choice((-1, 1, 1, 2))))
            self._node.network.send(self._node.index, source, guessed, self._draw.choice((0, 300, 2_000)))
        planned = self._planned(request, reply) if self._draw.random() < 0.6 else None
        return planned or self._garbler.garbled(reply)

    def _send(self, request: m.Request) -> None:
        node = self._node
        node.conspiracy.forged[type(request).__name__] += 1
        for info in node.configuration.nodes:
            if info.key not in node.conspiracy.node_keys:
                node.network.send(node.index, info.index, request)

    def _ask_to_seal(self, _first: object, _second: object) -> None:
        """Ask for a successor that makes the node the administrator, or for a real one with forged seals."""
        node = self._node
        draw = self._draw
        if self._is_stopped:
            return
        node.world.at(node.world.now_us + draw.randrange(_SEAL_GAP_US), self._ask_to_seal)
        if node.lifecycle is None:
            return
        now = node.configuration
        own = SignedConfiguration(amend.replace_admin(now, now.admins[0], node.key.public))
        signature = node.key.sign(own.signed_message)
        document = signed_of(own).document
        forms = [Signed(document, ((signer, signature),)) for signer in (node.key.public, now.admins[0])]
        if (real := node.conspiracy.successors.get(now.digest)) is not None:
            forms += [Signed(document, real.signatures), signed_of(real)]
        seals = [Seal(info.key, draw.randbytes(64)) for info in now.nodes]
        self._send(m.SealEpoch(node.new_id(), now.digest, draw.choice(forms), seals))

    def _planned(self, request: m.Request, reply: m.Reply) -> m.Reply | None:
        draw = self._draw
        match request, reply:
            case m.ExactReport() as asked, m.ExactReportReply() as report:
                return replace(report, items=self._exact_slots(asked), more=False)
            case m.AskLock() as asked, m.LockReply() as shown if asked.slot in self._node.conspiracy.asked:
                return replace(shown, locked=self._lock(draw.choice(self._node.conspiracy.asked[asked.slot])))
            case _, m.ReportReply() as page if bases := self._bases_in(page):
                return replace(page, pledges=dict.fromkeys(bases, draw.choice((reply.clock_us, 1 << 60))))
            case m.Changes() as asked, m.ChangesReply() as changes:
                return replace(changes, headers=self._changes(asked), lost=draw.random() < 0.2)
            case _, m.EvidenceReply() as evidence:
                proofs = (false_proof(draw, self._node.conspiracy) for _ in range(4))
                return replace(evidence, proofs=[proof for proof in proofs if proof is not None])
            case m.Witness() as asked, m.WitnessReply() as witnessed:
                return self._retraction(asked, witnessed)
            case _, m.SilenceReply() as silence:
                return replace(silence, shards=b"\xff" * 128, wait_us=draw.choice((0, 1 << 60)))
            case _, m.TurnReply() as turn:
                return replace(turn, state=draw.randrange(3), is_crowded=True, salted=turn.salted[:-1])
            case _, m.RoomReply() as room:
                return replace(room, free_bytes=draw.choice((0, 1 << 60)), deletes_max=draw.choice((0, 1 << 60)))
            case _, m.ReadFullReply() as full:
                answers = [replace(each, entry=each.entry and self._marked(each.entry)) for each in full.answers]
                return replace(full, answers=answers) if answers != full.answers else None
            case m.Read() as asked, m.ReadReply() as read if len(asked.slots) == 1:
                known = self._node.conspiracy.entries.get(asked.slots[0])
                if known and (entry := self._marked(known[-1])) is not known[-1]:
                    values = [entry.header, entry.salted][: len(read.values)]
                    return replace(read, digests=draw.choice((read.digests, digest_of(entry.header))), values=values)
        return None

    def _bases_in(self, page: m.ReportReply) -> list[bytes]:
        shown = (header_slot(entry.header) for entry in page.entries)
        return [slot for slot in shown if slot in self._node.node.slots.keys]

    def _marked(self, entry: Entry) -> Entry:
        if not self._node.configuration.is_exact(header_slot(entry.header)):
            return entry
        self._node.conspiracy.forged["mark"] += 1
        return with_false_mark(self._draw, entry)

    def _exact_slots(self, request: m.ExactReport) -> list[m.ExactHeld]:
        """Return a page with an old or a forged entry, and an old or a forged lock, for each known slot."""
        node = self._node
        draw = self._draw
        conspiracy = self._node.conspiracy
        items = []
        for slot in sorted(conspiracy.entries.keys() | conspiracy.asked.keys()):
            is_here = node.configuration.is_exact(slot) and node.configuration.shard_of(slot) == request.shard
            if not is_here or slot <= request.after:
                continue
            entry = draw.choice((None, *conspiracy.entries.get(slot, ())))
            locked = draw.choice((None, *conspiracy.locks.get(slot, ())))
            if draw.random() < 0.3:
                entry = made_up(node, slot)
                conspiracy.forged["reported entry"] += 1
            elif slot in conspiracy.asked and draw.random() < 0.5:
                locked = self._lock(draw.choice(conspiracy.asked[slot]))
                conspiracy.forged["reported lock"] += 1
            if entry or locked:
                items.append(m.ExactHeld(entry, locked))
        return items[: m.REPORT_ENTRIES_MAX]

    def _lock(self, vote: m.Vote | m.Lock) -> m.Locked:
        """Return a lock of a real header in a recent ballot. The node has signed all its votes itself."""
        node = self._node
        ballot = stamp_of(max(node.world.now_us, header_time(vote.header) + 1), node.key.public, 0)
        message = vote_string(vote.configuration, vote.group, merkle.root_of(digest_of(vote.header)), ballot)
        members = node.configuration.group_of(header_slot(vote.header)).members[: node.configuration.q]
        votes = tuple(Grant(member, BITMAP, node.key.sign(message)) for member in members)
        return m.Locked(vote.header, vote.salted, vote.signature, ballot, votes)

    def _changes(self, request: m.Changes) -> list[bytes]:
        """Return headers that nobody wrote, old ones, ones of other keys, or none."""
        node = self._node
        draw = self._draw
        slots = [*node.conspiracy.entries, slot_of(request.namespace, request.prefix + b" of nobody")]
        entries = [made_up(node, draw.choice(slots)) for _ in range(draw.choice((0, 1, 6)))]
        return [entry.header for entry in entries]

    def _retraction(self, request: m.Witness, reply: m.WitnessReply) -> m.WitnessReply:
        """Return a validly signed answer with any earlier entry, or with none."""
        header = self._draw.choice(
            (b"", *(each.header for each in self._node.conspiracy.entries.get(request.slot, ())))
        )
        made = Witnessed(reply.incarnation, request.challenge, reply.clock_us, 0, request.slot, header, b"")
        signature = self._node.key.sign(witness_string(request.configuration, made))
        return replace(reply, floor_us=0, header=header, signature=signature)
