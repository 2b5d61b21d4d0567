"""The named lies of nodes, about keys of every type. Real nodes and the simulator both run this code.

A behaviour sees each request and the honest reply, and may send any bytes instead. It has its own node's secret key,
but no other node's or writer's.
"""

import contextlib
import os
import random
from collections.abc import Callable
from typing import ClassVar, Final

from msgspec.structs import replace

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.model import (
    ABSENT_DIGEST,
    STAMP_AT,
    TIME_AT,
    VALUE_HASH_AT,
    Entry,
    Malformed,
    digest_of,
    header_slot,
    slot_of,
    slot_parts,
    value_hash_of,
)
from quorumcache.core.node.node import Node
from quorumcache.core.proofs.ballots import SignedTogether
from quorumcache.core.proofs.certificate import exact_grant_string, grant_string, vote_string
from quorumcache.core.proofs.evidence import Witnessed, witness_string
from quorumcache.core.quorum import full_bitmap
from quorumcache.testing.false_replies import FalseStore, entries_at, slots_written_by, with_entries

SLOW_S: Final = 0.3
SLOTS_MAX: Final = 65_536
STALE_BYTES_MAX: Final = 64 << 20
FAR_US: Final = 3_600_000_000


class Behaviour:
    """Changes the replies of a node. This base class changes nothing, so its node is honest.

    `lie` describes the behaviour to users. `told` counts the lies: replies that differ from the honest ones, and frames
    that were delayed or replaced.
    """

    name: ClassVar[str] = "honest"
    #: The behaviour in a few words, for pictures and menus.
    deed: ClassVar[str] = "tells the truth"
    lie: ClassVar[str] = "none: it follows the protocol"
    #: How late the result of `frame` leaves the node.
    delay_s = 0.0

    def __init__(self, sign: Callable[[bytes], bytes]) -> None:
        self.told = 0
        self._sign = sign
        #: The simulator replaces this with random bytes that follow from its seed.
        self.random_bytes: Callable[[int], bytes] = os.urandom

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        """Return the reply to a request, with the lie if there is one. `client` is the key that the sender proved."""
        self.notice(node, request)
        return self.tell(node, request, node.handle(request, now_us, client))

    def tell(self, node: Node, request: m.Request, honest: m.Reply) -> m.Reply | None:
        """Return the result of `twist`, and count it if it differs from the `honest` reply."""
        reply = self.twist(node, request, honest)
        if reply == honest:
            return honest
        self.told += 1
        return reply

    def notice(self, node: Node, request: m.Request) -> None:
        """Look at the node before it handles `request`."""

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        """Return the reply to send instead of the honest one. Return `reply` itself if there is nothing to change."""
        return reply

    def witness(self, node: Node, request: m.Witness, reply: m.WitnessReply, header: bytes, floor_us: int) -> m.Reply:
        """Return a signed answer with another header and floor than the honest `reply`."""
        made = Witnessed(reply.incarnation, request.challenge, reply.clock_us, floor_us, request.slot, header, b"")
        signature = self._sign(witness_string(node.configuration.digest, made))
        return replace(reply, floor_us=floor_us, header=header, signature=signature)

    async def frame(self, frame: bytes) -> bytes | None:
        """Return the bytes to send instead of an outgoing frame, or None to send nothing."""
        return frame


class Silent(Behaviour):
    """Behaves like a crashed node whose sessions stay open."""

    name = "silent"
    deed = "never answers"
    lie = "takes every request and never answers"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        return None


class Slow(Behaviour):
    """Answers correctly, but too late to be useful."""

    name = "slow"
    deed = "answers late"
    lie = f"answers truthfully, {1000 * SLOW_S:.0f} ms late"
    delay_s = SLOW_S

    async def frame(self, frame: bytes) -> bytes | None:
        self.told += 1
        return frame


class Stale(Behaviour):
    """Shows old entries. Their certificates are valid, so only other nodes' answers reveal the lie."""

    name = "stale"
    deed = "shows an old value"
    lie = "says OK to every write and shows readers old values with their valid certificates"

    def __init__(self, sign: Callable[[bytes], bytes]) -> None:
        super().__init__(sign)
        self._old = FalseStore()

    def notice(self, node: Node, request: m.Request) -> None:
        """Keep each key as it is before its first change. Forget them all if they take too much memory."""
        if len(self._old.entries) >= SLOTS_MAX or self._old.size_bytes >= STALE_BYTES_MAX:
            self._old = FalseStore()
        with contextlib.suppress(Malformed):  # The node rejects such a request.
            for slot in slots_written_by(request):
                slot_parts(slot)
                if (place := node.slots.place_of(slot)) not in self._old.entries:
                    for entry in entries_at(node, place):
                        self.remember(node, entry)

    def remember(self, node: Node, entry: Entry) -> None:
        """Show `entry` from now on, unless an earlier entry of its slot is known."""
        if header_slot(entry.header) not in self._old.entries:
            self._old.put(node, entry)

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Read | m.ReadFull | m.Outline | m.Fields | m.Get | m.Confirm):
            shown = self._old.answer(node, request, reply)
            return replace(shown, changed=[]) if isinstance(shown, m.ConfirmReply) else shown
        if isinstance(request, m.Witness) and isinstance(reply, m.WitnessReply):
            old = self._old.entries.get(request.slot)
            return reply if old is None else self.witness(node, request, reply, old.header, reply.floor_us)
        return with_entries(reply, lambda entry: self._older(node, entry))

    def _older(self, node: Node, entry: Entry) -> Entry | None:
        slot = header_slot(entry.header)
        if (old := self._old.entries.get(slot)) is not None:
            return old.entry(with_value=bool(entry.salted))
        return None if node.slots.place_of(slot) in self._old.entries else entry


class _Forger(Behaviour):
    """Shows changed copies of real entries. Subclasses say what they change."""

    def forge(self, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
        raise NotImplementedError

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Read) and isinstance(reply, m.ReadReply):
            forged = FalseStore()
            for slot in request.slots:
                for entry in entries_at(node, slot):
                    forged.put(node, self._forge_entry(entry))
            return forged.answer(node, request, reply)
        if isinstance(reply, m.ChangesReply):
            return replace(reply, headers=[self.forge(header, b"")[0] for header in reply.headers])
        return with_entries(reply, self._forge_entry)

    def _forge_entry(self, entry: Entry) -> Entry:
        header, salted = self.forge(entry.header, entry.salted)
        return replace(entry, header=header, salted=salted)


class ForgedValue(_Forger):
    """Changes values. Header, digest and value fit together, but nobody signed them."""

    name = "forged-value"
    deed = "makes up a value"
    lie = "swaps values for its own, with headers and digests made to fit"

    def forge(self, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
        size = max(0, len(salted) - 16)
        # Some entries have no value, such as the elements of a set. They get another salt.
        forged = salted[:16] + (b"forged! " * (size // 8 + 1))[:size] if size else salted[::-1]
        return header[: VALUE_HASH_AT.start] + value_hash_of(forged) + header[VALUE_HASH_AT.stop :], forged


class ForgedStamp(_Forger):
    """Makes old values look like the newest ones."""

    name = "forged-stamp"
    deed = "makes its value look newer"
    lie = "gives every value a stamp an hour ahead, so that its own looks newest"

    def forge(self, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
        time_us = int.from_bytes(header[TIME_AT], "big") + FAR_US
        return header[: TIME_AT.start] + time_us.to_bytes(8, "big") + header[TIME_AT.stop :], salted


class CorruptedCertificate(Behaviour):
    """Shows true entries with broken certificates, so that nobody can verify them."""

    name = "corrupted-certificate"
    deed = "damages hashes and proofs"
    lie = "flips a bit in every certificate it shows, and names digests nobody signed"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(reply, m.ReadReply) and any(reply.digests):
            digests = b"".join(
                digest if digest == ABSENT_DIGEST else _flip(digest)
                for digest in (reply.digests[at : at + 32] for at in range(0, len(reply.digests), 32))
            )
            return replace(reply, digests=digests)
        return with_entries(reply, _corrupt)


class EquivocatingGrants(Behaviour):
    """Promises everything to every writer, even if the promises contradict each other."""

    name = "equivocating-grants"
    deed = "promises all to each writer"
    lie = "grants every header, even contradictory ones, and signs every second grant for the wrong batch"

    _is_wrong = True

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if not isinstance(request, m.Prepare | m.Vote | m.Lock | m.VoteAll | m.LockAll):
            return reply
        self._is_wrong = not self._is_wrong
        head = (node.configuration.digest, request.group)
        if isinstance(request, m.Prepare):
            bitmap = full_bitmap(len(request.headers))
            signature = self._sign(grant_string(*head, self._root_of(request.headers), bitmap))
            return m.PrepareReply(request.id, reply.clock_us, bitmap, signature, [])
        string = vote_string if isinstance(request, m.Vote | m.VoteAll) else exact_grant_string
        if isinstance(request, m.Vote | m.Lock):
            signature = self._sign(string(*head, self._root_of([request.header]), request.ballot))
            return m.BallotReply(request.id, reply.clock_us, m.OK, signature)
        signed = SignedTogether([string(*head, self._root_of([each]), each[STAMP_AT]) for each in request.headers])
        return m.BallotsReply(request.id, reply.clock_us, bytes(len(request.headers)), self._sign(signed.string))

    def _root_of(self, headers: list[bytes]) -> bytes:
        return self.random_bytes(32) if self._is_wrong else merkle.root_of(b"".join(map(digest_of, headers)))


class RefusesEverything(Behaviour):
    """Refuses every request."""

    name = "refuses-everything"
    deed = "refuses every request"
    lie = "denies every writer the right to write, and rejects every other request as overload"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Prepare):
            refusals = [m.Refusal(i, m.DENIED, 0, None, "not today") for i in range(len(request.headers))]
            return m.PrepareReply(request.id, reply.clock_us, bytes((len(request.headers) + 7) >> 3), b"", refusals)
        return m.Reject(request.id, reply.clock_us, m.OVERLOADED, "not today")


class WrongAnswers(Behaviour):
    """Sends replies that belong to other requests or other slots."""

    name = "wrong-answers"
    deed = "answers other questions"
    lie = "answers with other slots' entries, with other requests' ids, and with replies of the wrong kind"

    def __init__(self, sign: Callable[[bytes], bytes]) -> None:
        super().__init__(sign)
        self._last_id = 1
        self._turn = 0

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        last_id, self._last_id = self._last_id, request.id
        turn, self._turn = self._turn, (self._turn + 1) % 4
        if turn == 0:
            return replace(reply, id=last_id)
        if turn == 1:
            return replace(reply, id=(request.id + 1) & ((1 << 63) - 1))
        if turn == 2:
            return m.CommitReply(request.id, reply.clock_us, bytes(1), [])
        other = next(iter(node.slots.current.values()), None)
        if other is not None and isinstance(request, m.Read) and isinstance(reply, m.ReadReply):
            return _with_read(request, reply, dict.fromkeys(range(len(request.slots)), (other.header, other.salted)))
        if other is not None and isinstance(reply, m.ReadFullReply):
            return replace(reply, answers=[m.FullAnswer(other.entry(), 0) for _ in reply.answers])
        return m.Pong(request.id, reply.clock_us)


class GarbageFrames(Behaviour):
    """Sends random or damaged bytes."""

    name = "garbage-frames"
    deed = "sends random bytes"
    lie = "sends random bytes in place of frames, and frames with bits flipped"

    async def frame(self, frame: bytes) -> bytes | None:
        self.told += 1
        if self.told % 2:
            return self.random_bytes(random.randrange(1, 4096))
        at = random.randrange(len(frame))
        return frame[:at] + bytes((frame[at] ^ 1 << random.randrange(8),)) + frame[at + 1 :]


class LyingFloor(Behaviour):
    """Pretends that it has forgotten everything."""

    name = "lying-floor"
    deed = "denies that the key exists"
    lie = "tells readers that no key was ever written, and refuses writes by claiming a floor an hour ahead"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        far_us = reply.clock_us + FAR_US
        if isinstance(request, m.Prepare):
            refusals = [m.Refusal(i, m.BELOW_FLOOR, far_us) for i in range(len(request.headers))]
            return m.PrepareReply(request.id, reply.clock_us, bytes((len(request.headers) + 7) >> 3), b"", refusals)
        if isinstance(reply, m.BallotReply):
            return m.BallotReply(request.id, reply.clock_us, m.BELOW_FLOOR, time_us=far_us)
        if isinstance(reply, m.BallotsReply):
            return m.BallotsReply(request.id, reply.clock_us, bytes((m.BELOW_FLOOR,)) * len(reply.codes))
        if isinstance(reply, m.CommitReply):
            count = len(reply.codes)
            return replace(reply, codes=bytes((m.EVICTED,)) * count, floors=[far_us] * count)
        return self._empty(node, request, reply)

    def _empty(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.OutlineReply):
            return replace(reply, base=None, floor_us=0, entries=[], buckets=b"")
        if isinstance(request, m.Read) and isinstance(reply, m.ReadReply):
            return replace(reply, digests=bytes(len(reply.digests)), values=[b""] * len(reply.values))
        if isinstance(reply, m.ReadFullReply):
            return replace(reply, answers=[m.FullAnswer(None, 0) for _ in reply.answers])
        if isinstance(request, m.Witness) and isinstance(reply, m.WitnessReply):
            return self.witness(node, request, reply, b"", 0)
        return with_entries(reply, lambda entry: None)


class WithholdsValues(Behaviour):
    """Says which entries it has, but never sends their values."""

    name = "withholds-values"
    deed = "keeps the value to itself"
    lie = "names the right digests and keeps the values to itself"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(reply, m.ReadReply) and any(reply.values):
            return replace(reply, values=[b""] * len(reply.values))
        return with_entries(reply, lambda entry: None if entry.salted else entry)


class LyingListing(Behaviour):
    """Hides keys from listings, and adds invented keys without end."""

    name = "lying-listing"
    deed = "lies only in lists of keys"
    lie = "drops every second key from listings, or fills them with invented keys; is otherwise honest"

    _hides = True

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if not isinstance(request, m.Scan) or not isinstance(reply, m.ScanReply):
            return reply
        self._hides = not self._hides
        if self._hides:
            return replace(reply, keys=reply.keys[::2], digests=self.random_bytes(32 * len(reply.keys[::2])), stop=None)
        # The invented keys are in the right shard and in the order of a listing, which sorts by length first. So only
        # reads reveal them.
        shard = request.start.shard
        made = []
        for number in range(1 << 16):
            key = request.prefix + number.to_bytes(2, "big")
            slot = slot_of(request.namespace, key)
            if node.configuration.shard_of(slot) == shard and (len(key), key) > (
                len(request.start.after),
                request.start.after,
            ):
                made.append(key)
                if len(made) == request.count:
                    break
        full = len(made) == request.count
        stop = m.Position(shard, made[-1]) if full else None
        return replace(reply, keys=made, digests=self.random_bytes(32 * len(made)), stop=stop)


class LyingClock(Behaviour):
    """Reports a wrong time."""

    name = "lying-clock"
    deed = "reports a wrong time"
    lie = "reports a time that is an hour ahead, then one that is an hour behind"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        return replace(reply, clock_us=max(0, reply.clock_us + (FAR_US if self.told % 2 else -FAR_US)))


LIES: Final[tuple[type[Behaviour], ...]] = (
    WithholdsValues,
    Stale,
    ForgedValue,
    Silent,
    CorruptedCertificate,
    EquivocatingGrants,
    ForgedStamp,
    Slow,
    WrongAnswers,
    LyingFloor,
    GarbageFrames,
    RefusesEverything,
    LyingListing,
    LyingClock,
)
_ALL: Final[tuple[type[Behaviour], ...]] = (Behaviour, *LIES)
BEHAVIOURS: Final = {kind.name: kind for kind in _ALL}


def _with_read(request: m.Read, reply: m.ReadReply, shown: dict[int, tuple[bytes, bytes]]) -> m.ReadReply:
    """Return the reply with other headers and values. `shown` has them by the position of their slot in the request."""
    digests = bytearray(reply.digests)
    values = list(reply.values)
    for i, (header, salted) in shown.items():
        digests[32 * i : 32 * i + 32] = digest_of(header)
        at = 2 * (i - request.values_from)
        if request.values_from <= i < request.values_to and at + 1 < len(values):
            values[at : at + 2] = [header, salted]
    return replace(reply, digests=bytes(digests), values=values)


def _flip(data: bytes) -> bytes:
    return data[:-1] + bytes((data[-1] ^ 1,))


def _corrupt(entry: Entry) -> Entry:
    grants = entry.certificate.grants
    if not grants:  # In mode primary, only the writer signs.
        return replace(entry, certificate=replace(entry.certificate, signature=_flip(entry.certificate.signature)))
    corrupted = replace(grants[0], signature=_flip(grants[0].signature))
    return replace(entry, certificate=replace(entry.certificate, grants=(corrupted, *grants[1:])))
