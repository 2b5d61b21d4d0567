"""The lies of real nodes, for tests and demonstrations. The simulator knows them by the same names.

A behaviour sees each request and the honest reply, and may send any bytes instead. It has its own node's secret key,
but no other node's or writer's.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable
from typing import ClassVar, Final

from msgspec.structs import replace

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.model import (
    ABSENT_DIGEST,
    SLOT_WITHOUT_METADATA_AT,
    TIME_AT,
    VALUE_HASH_AT,
    Entry,
    digest_of,
    slot_of,
    value_hash_of,
)
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.held import Held
from quorumcache.core.proofs.certificate import grant_string
from quorumcache.core.proofs.evidence import Witnessed, witness_string
from quorumcache.core.quorum import full_bitmap

SLOW_S: Final = 0.3
SLOTS_MAX: Final = 65_536
FAR_US: Final = 3_600_000_000


class Behaviour:
    """Changes the replies of a node. This base class changes nothing, so its node is honest.

    `lie` describes the behaviour to users. `told` counts the lies: replies that differ from the honest ones, and frames
    that were delayed or replaced.
    """

    name: ClassVar[str] = "honest"
    lie: ClassVar[str] = "none: it follows the protocol"

    def __init__(self, sign: Callable[[bytes], bytes]) -> None:
        self.told = 0
        self._sign = sign
        #: The simulator replaces this with random bytes that follow from its seed.
        self.random_bytes: Callable[[int], bytes] = os.urandom

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        """Return the reply to a request, with the lie if there is one. `client` is the key that the sender proved."""
        honest = node.handle(request, now_us, client)
        reply = self.twist(node, request, honest)
        if reply is not honest:
            self.told += 1
        return reply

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
    lie = "takes every request and never answers"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        return None


class Slow(Behaviour):
    """Answers correctly, but too late to be useful."""

    name = "slow"
    lie = f"answers truthfully, {1000 * SLOW_S:.0f} ms late"

    async def frame(self, frame: bytes) -> bytes | None:
        self.told += 1
        await asyncio.sleep(SLOW_S)
        return frame


class Stale(Behaviour):
    """Shows old entries. Their certificates are valid, so only other nodes' answers reveal the lie."""

    name = "stale"
    lie = "says OK to every write and shows readers old values with their valid certificates"

    def __init__(self, sign: Callable[[bytes], bytes]) -> None:
        super().__init__(sign)
        self._frozen: dict[bytes, Held] = {}

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        if isinstance(request, m.Commit):
            for bundle in request.bundles:
                for item in bundle.items:
                    slot = item.header[SLOT_WITHOUT_METADATA_AT]
                    held = node.slots.current.get(slot)
                    if held is not None and slot not in self._frozen and len(self._frozen) < SLOTS_MAX:
                        self._frozen[slot] = held
        return super().answer(node, request, now_us, client)

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        current = node.slots.current
        if isinstance(request, m.Confirm) and isinstance(reply, m.ConfirmReply):
            read = m.Read(request.id, request.configuration, request.slots)
            shown = self.twist(node, read, m.ReadReply(request.id, reply.clock_us, reply.digests, []))
            assert isinstance(shown, m.ReadReply)
            if reply.changed or shown.digests != reply.digests:
                return replace(reply, changed=[], digests=shown.digests)
        elif isinstance(request, m.Read) and isinstance(reply, m.ReadReply):
            old = {i: held for i, slot in enumerate(request.slots) if (held := self._frozen.get(slot)) is not None}
            old = {i: held for i, held in old.items() if held is not current.get(request.slots[i])}
            if old:
                return _with_read(request, reply, {i: (h.header, h.salted) for i, h in old.items()})
        elif isinstance(request, m.Witness) and isinstance(reply, m.WitnessReply):
            old_one = self._frozen.get(request.slot)
            if old_one is not None and old_one is not current.get(request.slot):
                return self.witness(node, request, reply, old_one.header, reply.floor_us)
        elif isinstance(request, m.ReadFull) and isinstance(reply, m.ReadFullReply):
            answers = [
                m.FullAnswer(held.entry(), answer.floor_us)
                if (held := self._frozen.get(slot)) is not None and held is not current.get(slot)
                else answer
                for slot, answer in zip(request.slots, reply.answers, strict=True)
            ]
            if any(new is not was for new, was in zip(answers, reply.answers, strict=True)):
                return replace(reply, answers=answers)
        return reply


class _Forger(Behaviour):
    """Shows changed copies of real entries. Subclasses say what they change."""

    def forge(self, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
        raise NotImplementedError

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Read) and isinstance(reply, m.ReadReply):
            held = {i: h for i, slot in enumerate(request.slots) if (h := node.slots.current.get(slot)) is not None}
            if held:
                forged = {i: self.forge(h.header, h.salted) for i, h in held.items()}
                return _with_read(request, reply, forged)
        elif isinstance(reply, m.ReadFullReply) and any(answer.entry is not None for answer in reply.answers):
            return replace(reply, answers=[m.FullAnswer(self._forge_entry(a.entry), a.floor_us) for a in reply.answers])
        elif isinstance(reply, m.PrepareReply) and any(r.proof is not None for r in reply.refusals):
            return replace(reply, refusals=[replace(r, proof=self._forge_entry(r.proof)) for r in reply.refusals])
        return reply

    def _forge_entry(self, entry: Entry | None) -> Entry | None:
        if entry is None:
            return None
        header, salted = self.forge(entry.header, entry.salted)
        return replace(entry, header=header, salted=salted)


class ForgedValue(_Forger):
    """Changes values. Header, digest and value fit together, but nobody signed them."""

    name = "forged-value"
    lie = "swaps values for its own, with headers and digests made to fit"

    def forge(self, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
        size = max(0, len(salted) - 16)
        forged = salted[:16] + (b"forged! " * (size // 8 + 1))[:size]
        return header[: VALUE_HASH_AT.start] + value_hash_of(forged) + header[VALUE_HASH_AT.stop :], forged


class ForgedStamp(_Forger):
    """Makes old values look like the newest ones."""

    name = "forged-stamp"
    lie = "gives every value a stamp an hour ahead, so that its own looks newest"

    def forge(self, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
        time_us = int.from_bytes(header[TIME_AT], "big") + FAR_US
        return header[: TIME_AT.start] + time_us.to_bytes(8, "big") + header[TIME_AT.stop :], salted


class CorruptedCertificate(Behaviour):
    """Shows true entries with broken certificates, so that nobody can verify them."""

    name = "corrupted-certificate"
    lie = "flips a bit in every certificate it shows, and names digests nobody signed"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(reply, m.ReadReply) and any(reply.digests):
            digests = b"".join(
                digest if digest == ABSENT_DIGEST else _flip(digest)
                for digest in (reply.digests[at : at + 32] for at in range(0, len(reply.digests), 32))
            )
            return replace(reply, digests=digests)
        if isinstance(reply, m.ReadFullReply) and any(answer.entry is not None for answer in reply.answers):
            return replace(reply, answers=[m.FullAnswer(_corrupt(a.entry), a.floor_us) for a in reply.answers])
        if isinstance(reply, m.PrepareReply) and any(r.proof is not None for r in reply.refusals):
            return replace(reply, refusals=[replace(r, proof=_corrupt(r.proof)) for r in reply.refusals])
        return reply


class EquivocatingGrants(Behaviour):
    """Promises everything to every writer, even if the promises contradict each other."""

    name = "equivocating-grants"
    lie = "grants every header, even contradictory ones, and signs every second grant for the wrong batch"

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        if not isinstance(request, m.Prepare) or not request.headers:
            return super().answer(node, request, now_us, client)
        self.told += 1
        count = len(request.headers)
        root = merkle.root_of(b"".join(digest_of(header) for header in request.headers))
        bitmap = full_bitmap(count)
        signed = root if self.told % 2 else self.random_bytes(32)
        signature = self._sign(grant_string(node.configuration.digest, request.group, signed, bitmap))
        return m.PrepareReply(request.id, now_us, bitmap, signature, [])


class RefusesEverything(Behaviour):
    """Refuses every request."""

    name = "refuses-everything"
    lie = "denies every writer the right to write, and rejects every other request as overload"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Prepare):
            refusals = [m.Refusal(i, m.DENIED, 0, None, "not today") for i in range(len(request.headers))]
            return m.PrepareReply(request.id, reply.clock_us, bytes((len(request.headers) + 7) >> 3), b"", refusals)
        return m.Reject(request.id, reply.clock_us, m.OVERLOADED, "not today")


class WrongAnswers(Behaviour):
    """Sends replies that belong to other requests or other slots."""

    name = "wrong-answers"
    lie = "answers with other slots' entries, with other requests' ids, and with replies of the wrong kind"

    def __init__(self, sign: Callable[[bytes], bytes]) -> None:
        super().__init__(sign)
        self._last_id = 1

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        last_id, self._last_id = self._last_id, request.id
        turn = self.told % 4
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
    lie = "tells readers that no key was ever written, and refuses writes by claiming a floor an hour ahead"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        far_us = reply.clock_us + FAR_US
        if isinstance(request, m.Prepare):
            refusals = [m.Refusal(i, m.BELOW_FLOOR, far_us) for i in range(len(request.headers))]
            return m.PrepareReply(request.id, reply.clock_us, bytes((len(request.headers) + 7) >> 3), b"", refusals)
        if isinstance(reply, m.CommitReply):
            count = len(reply.codes)
            return replace(reply, codes=bytes((m.EVICTED,)) * count, floors=[far_us] * count)
        if isinstance(request, m.Read) and isinstance(reply, m.ReadReply):
            return replace(reply, digests=bytes(len(reply.digests)), values=[b""] * len(reply.values))
        if isinstance(reply, m.ReadFullReply):
            return replace(reply, answers=[m.FullAnswer(None, 0) for _ in reply.answers])
        if isinstance(request, m.Witness) and isinstance(reply, m.WitnessReply):
            return self.witness(node, request, reply, b"", 0)
        return reply


class WithholdsValues(Behaviour):
    """Says which entries it has, but never sends their values."""

    name = "withholds-values"
    lie = "names the right digests and keeps the values to itself"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(reply, m.ReadReply) and any(reply.values):
            return replace(reply, values=[b""] * len(reply.values))
        if isinstance(reply, m.ReadFullReply) and any(answer.entry is not None for answer in reply.answers):
            return replace(reply, answers=[m.FullAnswer(None, a.floor_us) for a in reply.answers])
        return reply


class LyingListing(Behaviour):
    """Hides keys from listings, and adds invented keys without end."""

    name = "lying-listing"
    lie = "drops every second key from listings, or fills them with invented keys; is otherwise honest"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if not isinstance(request, m.Scan) or not isinstance(reply, m.ScanReply):
            return reply
        if self.told % 2:
            return replace(reply, keys=reply.keys[::2], digests=self.random_bytes(32 * len(reply.keys[::2])), stop=None)
        # The invented keys are in the right shard and in the order of a listing, which sorts by length first. So only
        # reads reveal them.
        shard, made = request.start.shard, []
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


def _corrupt(entry: Entry | None) -> Entry | None:
    if entry is None:
        return None
    grants = entry.certificate.grants
    if not grants:
        return entry
    corrupted = replace(grants[0], signature=_flip(grants[0].signature))
    return replace(entry, certificate=replace(entry.certificate, grants=(corrupted, *grants[1:])))
