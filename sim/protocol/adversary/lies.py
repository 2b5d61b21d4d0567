"""The lies of Byzantine nodes: false answers to reads, prepares, commits and recovery reports.

Each lie is a function that takes the node, the sender's address, the request and the honest reply. It returns the reply
to send instead, or None to send nothing. Its docstring tells users what the lie does.
"""

from typing import Final

import msgspec

from quorumcache.core import messages as m
from quorumcache.core.model import (
    ABSENT_DIGEST,
    PUT,
    Certificate,
    Entry,
    Grant,
    digest_of,
    header_slot,
    header_time,
)
from quorumcache.core.quorum import bitmap_of, full_bitmap
from quorumcache.testing.behaviours import LIES, SLOW_S, Behaviour, GarbageFrames, Slow
from sim.protocol.adversary.liar import Liar, Lie
from sim.protocol.adversary.shared_knowledge import granted_in_full, header_for
from sim.protocol.world.split_requests import slots_in

_FAR_US: Final = 1 << 61


# --- lies about anything ---------------------------------------------------------------------------------------------


def _as_real_nodes(kind: type[Behaviour]) -> Lie:
    """Return a lie that runs the code of real nodes. The simulator has no frames, so it delays or loses the reply."""

    def lie(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
        if kind is Slow:
            node.late_us = round(SLOW_S * 1e6)
        return None if kind is GarbageFrames else node.behaviour(kind.name).tell(node.node, request, honest)

    lie.__doc__ = f"The node {kind.lie}."
    return lie


def _late(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Send the honest answer up to 2 op_time late."""
    node.late_us = node.draw.randrange(2 * node.configuration.op_time_us)
    return honest


def _selective(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Answer only some of the clients."""
    return None if source in node.victims else honest


def _replay(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Repeat an earlier answer of the same type, with its old id or with the request's."""
    said = node.said.get(type(honest))
    if not said:
        return honest
    old = node.draw.choice(said)
    return msgspec.structs.replace(old, id=request.id) if node.draw.random() < 0.7 else old


def _clock(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Report a clock that is wrong by 2 max_skew or by an hour."""
    skew_us = node.configuration.max_skew_us
    off_us = node.draw.choice((-3_600_000_000, -2 * skew_us, 2 * skew_us, 3_600_000_000))
    return msgspec.structs.replace(honest, clock_us=max(0, node.world.now_us + off_us))


def _reject(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Reject a valid request."""
    return m.Reject(request.id, honest.clock_us, node.draw.choice(list(m.REJECTIONS)), "so it says")


def _nonsense(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Answer with the wrong type of reply, or with lists of the wrong length."""
    if isinstance(honest, m.ReadReply):
        return m.ReadReply(request.id, honest.clock_us, honest.digests[:-1], [])
    if isinstance(honest, m.CommitReply):
        return m.CommitReply(request.id, honest.clock_us, honest.codes * 2, [])
    if isinstance(honest, m.ReadFullReply):
        return m.ReadFullReply(request.id, honest.clock_us, [])
    return m.Pong(request.id, honest.clock_us)


# --- lies to readers --------------------------------------------------------------------------------------------------


def _older(node: Liar, slot: bytes) -> Entry | None:
    known = node.conspiracy.entries.get(slot)
    return node.draw.choice(known) if known else None


def _any_old(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Show readers and recovering nodes any valid entry that the adversary has seen. Hide all changes of copies."""
    if isinstance(request, m.Confirm) and isinstance(honest, m.ConfirmReply):
        older = (_older(node, slot) for slot in request.slots)
        shown = b"".join(ABSENT_DIGEST if entry is None else digest_of(entry.header) for entry in older)
        return m.ConfirmReply(request.id, honest.clock_us, request.feed or 1, request.after, [], False, shown)
    if isinstance(request, m.Read):
        digests = []
        values = []
        for i, slot in enumerate(request.slots):
            entry = _older(node, slot)
            digests.append(ABSENT_DIGEST if entry is None else digest_of(entry.header))
            if request.values_from <= i < request.values_to:
                values += [b"", b""] if entry is None else [entry.header, entry.salted]
        return m.ReadReply(request.id, honest.clock_us, b"".join(digests), values)
    if isinstance(request, m.ReadFull):
        answers = [m.FullAnswer(_older(node, slot), _floor(node)) for slot in request.slots]
        return m.ReadFullReply(request.id, honest.clock_us, answers)
    if isinstance(request, m.Report):
        found = {}
        for slot in sorted(node.conspiracy.entries):
            if slot > request.after and node.configuration.shard_of(slot) == request.shard:
                entry = _older(node, slot)
                if entry is not None and node.draw.random() < 0.8:
                    found[slot] = entry
        return m.ReportReply(request.id, honest.clock_us, _floor(node), list(found.values()), False)
    return honest


def _split(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Show some readers old entries, and tell the others the truth."""
    return _any_old(node, source, request, honest) if source in node.victims else honest


def _floor(node: Liar) -> int:
    now_us = node.world.now_us
    skew_us = node.configuration.max_skew_us
    return node.draw.choice((0, 0, now_us - 4 * skew_us, now_us, now_us + 3 * skew_us, _FAR_US))


def _absent(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Claim to hold nothing. The floor is 0, close to the present, or far in the future."""
    if isinstance(request, m.Confirm) and isinstance(honest, m.ConfirmReply):
        return msgspec.structs.replace(honest, lost=True, digests=ABSENT_DIGEST * len(request.slots))
    if isinstance(request, m.Read):
        count = len(request.slots)
        wanted = max(0, min(request.values_to, count) - request.values_from)
        return m.ReadReply(request.id, honest.clock_us, ABSENT_DIGEST * count, [b""] * (2 * wanted))
    if isinstance(request, m.ReadFull):
        floor_us = _floor(node)
        return m.ReadFullReply(request.id, honest.clock_us, [m.FullAnswer(None, floor_us) for _ in request.slots])
    if isinstance(request, m.Report):
        return m.ReportReply(request.id, honest.clock_us, _floor(node), [], False)
    return honest


def made_up(node: Liar, slot: bytes) -> Entry:
    """Return a false entry for `slot`. It has no valid certificate, or it belongs to another slot."""
    if node.forge_primary is not None and node.configuration.is_primary(slot):
        return node.forge_primary(slot)
    draw = node.draw
    known = node.conspiracy.entries.get(slot)
    base = (known[-1] if draw.random() < 0.5 else draw.choice(known)) if known else None
    salted = draw.randbytes(16) + b"forged %d" % draw.getrandbits(30)
    writer = base.certificate.writer if base is not None else node.configuration.writers[0].key
    time_us = node.world.now_us + draw.choice((0, 0, 0, 3_600_000_000))
    header = header_for(slot, time_us, writer, draw.getrandbits(64), PUT, salted)
    if base is None:
        group = node.configuration.group_of(slot)
        grants = tuple(Grant(i, b"\x01", draw.randbytes(64)) for i in group.members[: node.configuration.q])
        certificate = Certificate(
            node.configuration.digest, group.id, digest_of(header), 1, writer, draw.randbytes(64), grants
        )
        return Entry(header, salted, certificate, 0, b"")
    choice = draw.randrange(4)
    if choice == 0:
        foreign = [e for s, e in node.conspiracy.entries.items() if s != slot]
        if foreign and draw.random() < 0.5:
            return foreign[0][-1]  # This entry is valid, but it belongs to another slot.
        return Entry(header, salted, base.certificate, base.position, base.path)
    if choice == 1:
        return Entry(base.header, salted, base.certificate, base.position, base.path)
    certificate = base.certificate
    if choice == 2:
        # One grant's signature is random bytes; the rest is valid.
        spoiled = draw.randrange(len(certificate.grants))
        grants = tuple(
            Grant(g.node, g.bitmap, draw.randbytes(64)) if i == spoiled else g for i, g in enumerate(certificate.grants)
        )
        certificate = msgspec.structs.replace(certificate, grants=grants)
        return Entry(base.header, base.salted, certificate, base.position, base.path)
    # The writer's real signature, but q copies of this node's own grant.
    own = [g for g in certificate.grants if g.node == node.index] or list(certificate.grants[:1])
    certificate = msgspec.structs.replace(certificate, grants=tuple(own * node.configuration.q))
    return Entry(base.header, base.salted, certificate, base.position, base.path)


def _forged(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Show readers and recovering nodes entries without a valid certificate, wrong values or random digests."""
    if isinstance(request, m.Read):
        digests = []
        values = []
        for i, slot in enumerate(request.slots):
            entry = made_up(node, slot)
            digests.append(digest_of(entry.header) if node.draw.random() < 0.7 else node.draw.randbytes(32))
            if request.values_from <= i < request.values_to:
                values += [entry.header, entry.salted]
        if node.draw.random() < 0.5 and isinstance(honest, m.ReadReply):
            # The right digests with a wrong value.
            return m.ReadReply(request.id, honest.clock_us, honest.digests, values)
        return m.ReadReply(request.id, honest.clock_us, b"".join(digests), values)
    if isinstance(request, m.ReadFull):
        answers = [m.FullAnswer(made_up(node, slot), 0) for slot in request.slots]
        return m.ReadFullReply(request.id, honest.clock_us, answers)
    if isinstance(request, m.Report):
        slots = [s for s in sorted(node.conspiracy.entries) if s > request.after]
        entries = [made_up(node, s) for s in slots if node.configuration.shard_of(s) == request.shard]
        return m.ReportReply(request.id, honest.clock_us, 0, entries, False)
    return honest


def _withhold(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Report the right digests, but leave out the values."""
    if isinstance(honest, m.ReadReply):
        return m.ReadReply(request.id, honest.clock_us, honest.digests, [b""] * len(honest.values))
    return honest


# --- lies to writers --------------------------------------------------------------------------------------------------


def _grant_all(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Grant every header: also two with one stamp, stamps below the floor, and stamps in the future."""
    return granted_in_full(node.key, request, honest.clock_us) if isinstance(request, m.Prepare) else honest


def _refuse(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Refuse each header for a random reason, with false proofs, floors and clocks."""
    if not isinstance(request, m.Prepare):
        return honest
    refusals = []
    for position, header in enumerate(request.headers):
        code = node.draw.choice(list(m.REFUSALS))
        proof = None
        if code == m.STALE:
            slot = header_slot(header)
            proof = _older(node, slot) if node.draw.random() < 0.5 else made_up(node, slot)
        time_us = _floor(node) if node.draw.random() < 0.5 else header_time(header) + node.draw.randrange(1000)
        refusals.append(m.Refusal(position, code, time_us, proof, "so it says"))
    bitmap = bitmap_of([], len(request.headers))
    return m.PrepareReply(request.id, honest.clock_us, bitmap, b"", refusals)


def _bad_grant(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Grant with a signature over something else, or with a malformed bitmap."""
    if not isinstance(request, m.Prepare):
        return honest
    count = len(request.headers)
    bitmap = node.draw.choice((full_bitmap(count), b"\xff" * len(full_bitmap(count)), b"", b"\x01\x00"))
    signature = node.draw.choice((node.draw.randbytes(64), node.key.sign(b"nothing"), b""))
    return m.PrepareReply(request.id, honest.clock_us, bitmap, signature, [])


def _false_ok(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Confirm every commit with OK, but drop about half of the committed slots."""
    if isinstance(request, m.Commit | m.CommitAll) and isinstance(honest, m.CommitReply):
        for slot in slots_in(request):
            place = node.node.slots.place_of(slot)
            if place in node.node.slots.current and node.draw.random() < 0.5:
                node.node.slots.drop(place)
        return m.CommitReply(request.id, honest.clock_us, bytes([m.OK]) * len(honest.codes), [])
    return honest


def _false_evicted(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Claim to have evicted each committed entry."""
    if isinstance(honest, m.CommitReply):
        codes = bytes([m.EVICTED]) * len(honest.codes)
        return m.CommitReply(request.id, honest.clock_us, codes, [_floor(node) for _ in codes])
    return honest


def _bad_commit(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Answer commits with REVOKED, RECOVERING, FULL, INVALID or an undefined code."""
    if isinstance(honest, m.CommitReply):
        return m.CommitReply(
            request.id, honest.clock_us, bytes(node.draw.choice((2, 3, 4, 5, 77)) for _ in honest.codes), []
        )
    return honest


def _no_commits(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Grant every prepare, and ignore every commit."""
    if isinstance(request, m.Commit | m.CommitAll):
        return None
    return _grant_all(node, source, request, honest)


def _complete(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Refuse every prepare. Then ask the other nodes to grant that prepare, and try to commit it."""
    if isinstance(request, m.Prepare):
        bitmap = bitmap_of([], len(request.headers))
        refusals = [m.Refusal(i, m.BELOW_FLOOR, header_time(h) + 1) for i, h in enumerate(request.headers)]
        return m.PrepareReply(request.id, honest.clock_us, bitmap, b"", refusals)
    return honest


# --- lies that nodes.py carries out -----------------------------------------------------------------------------------


def _twins(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Run two nodes with one key. Each answers about half of the senders, and knows nothing of the other."""
    return honest


def _gossip(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Answer honestly, but commit old valid entries at other nodes."""
    return honest


REAL_LIES: Final = {kind.name: _as_real_nodes(kind) for kind in LIES}
PLAIN_LIES: Final[dict[str, Lie]] = {
    "late": _late,
    "selective": _selective,
    "replay": _replay,
    "clock": _clock,
    "reject": _reject,
    "nonsense": _nonsense,
    "any_old": _any_old,
    "split": _split,
    "absent": _absent,
    "forged": _forged,
    "withhold": _withhold,
    "grant_all": _grant_all,
    "refuse": _refuse,
    "bad_grant": _bad_grant,
    "false_ok": _false_ok,
    "false_evicted": _false_evicted,
    "bad_commit": _bad_commit,
    "twins": _twins,
    "gossip": _gossip,
    "complete": _complete,
    "no_commits": _no_commits,
}
