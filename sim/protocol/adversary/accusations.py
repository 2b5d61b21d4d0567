"""Proofs of misbehaviour (§16). The false ones combine real statements of correct nodes and writers."""

import random

from msgspec.structs import replace

from quorumcache.core.model import Entry, Grant
from quorumcache.core.proofs.evidence import (
    DoubleGrant,
    Equivocation,
    GrantedHeader,
    Proof,
    Retraction,
    proofs_of,
    signed_in,
)
from sim.protocol.adversary.garbling import damaged_bytes
from sim.protocol.adversary.shared_knowledge import Conspiracy
from sim.protocol.adversary.writers import ByzantineWriter


def false_proof(draw: random.Random, conspiracy: Conspiracy) -> Proof | None:
    """Return a proof against any node or writer, or None if the adversary knows too few statements."""
    if conspiracy.witnessed and draw.random() < 0.5:
        configuration, node, slot = draw.choice(list(conspiracy.witnessed))
        answers = conspiracy.witnessed[configuration, node, slot]
        first = draw.choice(answers)
        second = draw.choice(answers)
        if draw.random() < 0.5 and len(answers) > 1:
            at = draw.randrange(1, len(answers))
            first = answers[at - 1]
            second = answers[at]
        altered = replace(second, header=b"", floor_us=0), replace(second, incarnation=b"")
        return Retraction(configuration, node, first, draw.choice((second, second, second, *altered)))
    if not conspiracy.entries:
        return None
    known = conspiracy.entries[draw.choice(list(conspiracy.entries))]
    one = draw.choice(known)
    other = draw.choice(known)
    if draw.random() < 0.4:
        # A second header with the same stamp, which nobody has signed.
        other = replace(one, header=one.header[:51] + draw.randbytes(32) + one.header[83:])
    if draw.random() < 0.2:
        other = replace(other, path=damaged_bytes(draw, other.path))
    digest = one.certificate.configuration
    shared = [(a, b) for a in one.certificate.grants for b in other.certificate.grants if a.node == b.node]
    if not shared or draw.random() < 0.5:
        return Equivocation(digest, signed_in(one), signed_in(other))
    grant, other_grant = draw.choice(shared)
    node = conspiracy.verifier.chain[digest].nodes[grant.node].key
    return DoubleGrant(digest, node, _granted(one, grant), _granted(other, other_grant))


def true_proofs(draw: random.Random, writer: ByzantineWriter) -> list[Equivocation | DoubleGrant]:
    """Let `writer` and the adversary's nodes sign two headers with one stamp. Return the proofs that follow."""
    slot = draw.choice(writer.slots)
    nonce = draw.getrandbits(64)
    first, second = (writer.propose(slot=slot, time_us=writer.world.now_us, nonce=nonce) for _ in range(2))
    for proposal in (first, second):
        writer.conspiracy.grants_for(proposal)
    return proofs_of(first.entry(), second.entry(), writer.configuration.nodes)


def _granted(entry: Entry, grant: Grant) -> GrantedHeader:
    made = entry.certificate
    return GrantedHeader(
        entry.header, made.group, made.count, entry.position, entry.path, grant.bitmap, grant.signature[:64]
    )
