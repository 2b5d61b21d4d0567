"""The attacks of Byzantine writers on registers, and the table of all attacks.

An attack is called a scheme. Most schemes prepare a `Proposal` and commit it once the answers had time to arrive. All
of them use the grants of the adversary's nodes, which grant anything.
"""

from typing import Final

import msgspec

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, PUT, Grant
from sim.protocol.adversary.exact import EXACT_SCHEMES
from sim.protocol.adversary.exact_batches import BATCH_SCHEMES
from sim.protocol.adversary.field_attacks import KEY_SCHEMES
from sim.protocol.adversary.proofs import PROOF_SCHEMES
from sim.protocol.adversary.shared_knowledge import Proposal, header_for
from sim.protocol.adversary.writers import ByzantineWriter, Scheme


def _plain(writer: ByzantineWriter) -> None:
    """Write or delete a key normally."""
    proposal = writer.propose(kind=writer.draw.choice((PUT, PUT, DELETE)))
    writer.prepare(proposal, writer.members(proposal))
    writer.later(writer.pause_us(), lambda p: writer.commit(p, writer.members(p)), proposal)


def _equivocate(writer: ByzantineWriter) -> None:
    """Sign two values with the same stamp, prepare each at some nodes, and commit what gets certified."""
    draw = writer.draw
    slot = draw.choice(writer.slots)
    time_us = writer.world.now_us + draw.randint(-writer.configuration.max_skew_us, writer.configuration.max_skew_us)
    nonce = draw.getrandbits(64)
    first = writer.propose(slot=slot, time_us=time_us, nonce=nonce)
    second = writer.propose(slot=slot, time_us=time_us, nonce=nonce)
    nodes = writer.members(first)
    here = writer.some(nodes)
    rest = [node for node in nodes if node not in here]
    writer.prepare(first, here)
    writer.prepare(second, rest or nodes)
    pause_us = writer.pause_us()
    if draw.random() < 0.7:
        writer.later(pause_us, lambda p: writer.prepare(p, nodes), first)
        writer.later(pause_us, lambda p: writer.prepare(p, nodes), second)
    for proposal in (first, second):
        writer.later(2 * pause_us, lambda p: writer.commit(p, writer.some(nodes)), proposal)


def _subset(writer: ByzantineWriter) -> None:
    """Commit a write at one or two nodes only."""
    proposal = writer.propose()
    writer.prepare(proposal, writer.members(proposal))
    writer.later(writer.pause_us(), lambda p: writer.commit(p, writer.some(writer.members(p))[:2]), proposal)


def _lurk(writer: ByzantineWriter) -> None:
    """Withhold a commit, and send it to some nodes after others have written."""
    proposal = writer.propose()
    writer.prepare(proposal, writer.members(proposal))
    delay_us = writer.draw.randrange(10_000, 4 * writer.configuration.op_time_us)
    writer.later(delay_us, lambda p: writer.commit(p, writer.some(writer.members(p))), proposal)


def _hoard(writer: ByzantineWriter) -> None:
    """Collect certificates for as many stamps as possible.

    Commit some at single nodes, to free room for more promises.
    """
    proposal = writer.propose()
    writer.prepare(proposal, writer.members(proposal))
    writer.hoard.append(proposal)
    if len(writer.hoard) > 16:
        old = writer.hoard.pop(0)
        writer.commit(old, writer.some(writer.members(old)))
    elif writer.draw.random() < 0.4:
        writer.commit(proposal := writer.draw.choice(writer.hoard), [writer.draw.choice(writer.members(proposal))])


def _flood(writer: ByzantineWriter) -> None:
    """Open many promises in one slot, and commit none."""
    slot = writer.draw.choice(writer.slots)
    for step in range(6):
        proposal = writer.propose(slot=slot, time_us=writer.world.now_us + step)
        writer.prepare(proposal, writer.members(proposal))


def _edge(writer: ByzantineWriter) -> None:
    """Use stamps at the limit of the allowed clock skew, and commit them at once or late."""
    skew_us = writer.configuration.max_skew_us
    offset_us = writer.draw.choice((skew_us // 2 - 1, skew_us - 1, skew_us, skew_us + skew_us // 2, skew_us // 4))
    proposal = writer.propose(time_us=writer.world.now_us + offset_us)
    writer.prepare(proposal, writer.members(proposal))
    delay_us = writer.pause_us() + writer.draw.choice((0, 0, skew_us, 3 * skew_us))
    writer.later(delay_us, lambda p: writer.commit(p, writer.some(writer.members(p))), proposal)


def _backdate(writer: ByzantineWriter) -> None:
    """Use stamps in the past, in slots that may have been emptied since."""
    back_us = writer.draw.choice((1, 3, 10)) * writer.draw.randrange(1, writer.configuration.op_time_us)
    proposal = writer.propose(time_us=writer.world.now_us - back_us)
    writer.prepare(proposal, writer.members(proposal))
    writer.later(writer.pause_us(), lambda p: writer.commit(p, writer.some(writer.members(p))), proposal)


def _future(writer: ByzantineWriter) -> None:
    """Use stamps far ahead of every clock."""
    ahead_us = writer.draw.choice((1, 10, 3600)) * 1_000_000
    proposal = writer.propose(time_us=writer.world.now_us + ahead_us)
    writer.prepare(proposal, writer.members(proposal))
    writer.later(writer.pause_us(), lambda p: writer.commit(p, writer.members(p)), proposal)


def _wrong_value(writer: ByzantineWriter) -> None:
    """Commit a different value at each node, all with the same certified header."""
    proposal = writer.propose()
    writer.prepare(proposal, writer.members(proposal))

    def commit(p: Proposal) -> None:
        for node in writer.members(p):
            p.salted[0] = (
                writer.draw.randbytes(16) + (b"evil %d-%d" % (writer.number, 10**6 + node))[-len(p.salted[0]) :]
            )
            if len(p.grants) >= writer.configuration.q:
                writer.send_commit(p.commit(writer.new_id(), writer.configuration), [node])

    writer.later(writer.pause_us(), commit, proposal)


def _bad_certificate(writer: ByzantineWriter) -> None:
    """Commit two values with the same stamp and too few valid grants. The rest are forged, repeated or missing."""
    draw = writer.draw
    slot = draw.choice(writer.slots)
    skew_us = writer.configuration.max_skew_us
    time_us = writer.world.now_us + draw.choice((0, -10 * skew_us, skew_us))
    nonce = draw.getrandbits(64)
    first = writer.propose(slot=slot, time_us=time_us, nonce=nonce)
    second = writer.propose(slot=slot, time_us=time_us, nonce=nonce)
    writer.prepare(first, writer.some(writer.members(first)))
    writer.conspiracy.grants_for(second)
    choice = draw.randrange(3)

    def commit(p: Proposal) -> None:
        q = writer.configuration.q
        certificate = p.certificate()
        if choice == 0 or not certificate.grants:
            have = {g.node: g for g in certificate.grants}
            grants = tuple(have.get(n) or Grant(n, b"\x01", draw.randbytes(64)) for n in sorted(p.group.members)[:q])
        elif choice == 1:
            grants = (certificate.grants * q)[:q]
        else:
            grants = certificate.grants
        bundle = p.commit(writer.new_id(), writer.configuration).bundles[0]
        forged = msgspec.structs.replace(bundle, certificate=msgspec.structs.replace(certificate, grants=grants))
        request = m.Commit(writer.new_id(), writer.configuration.digest, [forged])
        writer.send_commit(request, writer.some(writer.members(p), 2))

    for proposal in (first, second):
        writer.later(writer.pause_us(), commit, proposal)


def _reuse(writer: ByzantineWriter) -> None:
    """Sign two values with the same stamp.

    Prepare the second one when nodes may have dropped their promise of the first.
    """
    configuration = writer.configuration
    slot = writer.draw.choice(writer.slots)
    time_us = writer.world.now_us + configuration.max_skew_us // 2
    nonce = writer.draw.getrandbits(64)
    first = writer.propose(slot=slot, time_us=time_us, nonce=nonce)
    second = writer.propose(slot=slot, time_us=time_us, nonce=nonce)
    nodes = writer.members(first)
    writer.prepare(first, nodes)
    aged_us = configuration.op_time_us + 2 * configuration.max_skew_us + 80_000
    writer.later(aged_us, lambda p: writer.prepare(p, nodes), second)
    for proposal in (second, first):
        writer.later(aged_us + writer.pause_us(), lambda p: writer.commit(p, writer.some(nodes)), proposal)


def _spoil(writer: ByzantineWriter) -> None:
    """Send each node a certificate in which that node's own grant is invalid."""
    proposal = writer.propose()
    nodes = writer.members(proposal)
    writer.prepare(proposal, nodes)

    def commit(p: Proposal) -> None:
        whole = p.commit(writer.new_id(), writer.configuration).bundles[0]
        for node in nodes:
            grants = tuple(
                Grant(g.node, g.bitmap, writer.draw.randbytes(64)) if g.node == node else g
                for g in whole.certificate.grants
            )
            certificate = msgspec.structs.replace(whole.certificate, grants=grants)
            bundle = msgspec.structs.replace(whole, certificate=certificate)
            writer.send_commit(m.Commit(writer.new_id(), writer.configuration.digest, [bundle]), [node])

    writer.later(writer.pause_us(), commit, proposal)


def _impersonate(writer: ByzantineWriter) -> None:
    """Sign headers that name another writer."""
    draw = writer.draw
    victim = draw.choice([w.key for w in writer.configuration.writers if not w.name.startswith("evil")])
    salted = draw.randbytes(16) + b"evil %d-impersonated" % writer.number
    slot = draw.choice(writer.slots)
    header = header_for(slot, writer.world.now_us, victim, draw.getrandbits(64), PUT, salted)
    proposal = Proposal(writer.configuration, writer.key, [header], [salted])
    writer.prepare(proposal, writer.members(proposal))
    writer.later(writer.pause_us(), lambda p: writer.commit(p, writer.members(p)), proposal)


def _partial(writer: ByzantineWriter) -> None:
    """Commit a whole batch, though nodes granted only parts of it."""
    draw = writer.draw
    slot = draw.choice(writer.slots)
    time_us = writer.world.now_us + draw.randint(-writer.configuration.max_skew_us, 0)
    nonce = draw.getrandbits(64)
    # `blocker` has the same slot and stamp as the first header of `proposal`. Nodes that promised `blocker` refuse that
    # header, and grant the rest of the batch.
    blocker = writer.propose(slot=slot, time_us=time_us, nonce=nonce)
    nodes = writer.members(blocker)
    writer.prepare(blocker, writer.some(nodes))
    proposal = writer.propose(slot=slot, time_us=time_us, nonce=nonce, others=2)
    pause_us = writer.pause_us()
    writer.later(pause_us, lambda p: writer.prepare(p, nodes), proposal)
    writer.later(2 * pause_us, lambda p: writer.commit(p, writer.some(nodes)), blocker)
    writer.later(2 * pause_us, lambda p: writer.commit(p, writer.some(nodes)), proposal)


def _malformed(writer: ByzantineWriter) -> None:
    """Send malformed requests: random headers, a slot twice, a wrong group, false signatures and false digests."""
    draw = writer.draw
    proposal = writer.propose()
    request = proposal.prepare(writer.new_id())
    choice = draw.randrange(4)
    if choice == 0:
        request.headers = [draw.randbytes(len(request.headers[0]))]
    elif choice == 1:
        request.headers = request.headers * 2
    elif choice == 2:
        request.group = draw.randbytes(16)
    else:
        request.signature = draw.randbytes(64)
    for node in writer.members(proposal):
        writer.network.send(writer.address, node, request)
    bundle = m.Bundle(proposal.certificate(), draw.randbytes(32), [m.Item(0, proposal.headers[0], proposal.salted[0])])
    writer.send_commit(m.Commit(writer.new_id(), proposal.configuration.digest, [bundle]), writer.members(proposal))


SCHEMES: Final[dict[str, Scheme]] = {
    "plain": _plain,
    "equivocate": _equivocate,
    "subset": _subset,
    "lurk": _lurk,
    "hoard": _hoard,
    "flood": _flood,
    "edge": _edge,
    "backdate": _backdate,
    "future": _future,
    "wrong_value": _wrong_value,
    "bad_certificate": _bad_certificate,
    "reuse": _reuse,
    "spoil": _spoil,
    "impersonate": _impersonate,
    "partial": _partial,
    "unseen": _malformed,
}


ALL_SCHEMES: Final = SCHEMES | KEY_SCHEMES | EXACT_SCHEMES | PROOF_SCHEMES | BATCH_SCHEMES
