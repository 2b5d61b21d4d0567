"""Collects evidence against writers and nodes that break the protocol, so that administrators can remove them.

Two signed statements that contradict each other prove to anybody that their signer is faulty. An example is two
different writes with the same key and version. The node keeps one proof for each such signer, up to a limit. On
request, the node also signs its answer to a read. If that answer is a lie, the client can then use it as evidence
(§16).
"""

from collections.abc import Iterable

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.model import Header, Malformed, digest_of, parse_header
from quorumcache.core.node.state import NodeState
from quorumcache.core.node.store.records import Promise, StoredEntry
from quorumcache.core.proofs.evidence import (
    INCARNATION_BYTES,
    Equivocation,
    Proof,
    Retraction,
    SignedHeader,
    Witnessed,
    contradict,
    convicted_by,
    may_witness,
    proofs_of,
    proves,
    signed_in,
    witness_string,
)


def has_granted(node: NodeState, stored: StoredEntry) -> bool:
    """Return whether the certificate of `stored` has this node's grant for it.

    Without that grant, the node may have promised another header with the same stamp, and must not sign a second one.
    """
    certificate = stored.batch.certificate
    position = stored.position
    return certificate.configuration == node.configuration.digest and any(
        grant.node == node.index and grant.bitmap[position >> 3] >> (position & 7) & 1 for grant in certificate.grants
    )


def refusal_for_old_stamp(
    node: NodeState, stored: StoredEntry, wanted: Promise, *, with_value: bool = False
) -> m.Refusal | None:
    """Apply prepare rule 2 to `wanted`, whose stamp is not above that of the current entry `stored`.

    Return None if the node has granted this header before, and so may grant it again.
    """
    if stored.digest == wanted.header.digest:
        if has_granted(node, stored):
            return None
    elif stored.stamp == wanted.header.stamp:
        accuse_with_entry(node, stored, wanted)
    return m.Refusal(wanted.position, m.STALE, 0, stored.entry(with_value=with_value))


def refusal_for_same_stamp(node: NodeState, promised: Promise, wanted: Promise) -> m.Refusal | None:
    """Apply prepare rules 3 and 4 to `wanted`, which has the stamp of the open promise `promised`.

    Return None if both have the same header, which may be granted again.
    """
    if promised.header.digest == wanted.header.digest:
        return None
    _accuse(node, promised, wanted)
    return m.Refusal(wanted.position, m.EQUIVOCATION, 0, None, "another header with the same stamp is promised")


def _accuse(node: NodeState, first: Promise, second: Promise) -> None:
    """Keep the proof that a writer signed the headers of both promises, which have the same stamp.

    Keep nothing if a promise has no intent. It is from an earlier epoch then, and a proof cannot span two epochs.
    """
    are_signed = first.intent and second.intent
    if are_signed and _needs_proof(node, first.header.writer):
        _keep(node, Equivocation(node.configuration.digest, _of_promise(first), _of_promise(second)))


def accuse_with_entry(node: NodeState, stored: StoredEntry, wanted: Promise) -> None:
    """Keep the proof that a writer signed both `stored` and `wanted`, two different headers with the same stamp."""
    certificate = stored.batch.certificate
    is_this_epoch = certificate.configuration == node.configuration.digest and wanted.intent
    if is_this_epoch and _needs_proof(node, certificate.writer):
        entry = stored.entry(with_value=False)
        _keep(node, Equivocation(certificate.configuration, signed_in(entry), _of_promise(wanted)))


def check_against_promises(node: NodeState, header: Header, stored: StoredEntry, promises: Iterable[Promise]) -> None:
    """Keep a proof if the verified entry `stored` contradicts one of the open `promises` of its slot."""
    for promise in promises:
        if contradict(header, promise.header):
            accuse_with_entry(node, stored, promise)


def accuse_both_certified(node: NodeState, first: StoredEntry, second: StoredEntry) -> None:
    """Keep the proofs against the writer of two certified entries with one stamp, and against nodes that granted both.

    Such entries exist only if the group has more than f faulty nodes.
    """
    for proof in proofs_of(first.entry(with_value=False), second.entry(with_value=False), node.configuration.nodes):
        if proof.configuration == node.configuration.digest and _needs_proof(node, convicted_by(proof)):
            _keep(node, proof)


def recall(node: NodeState, proof: Proof) -> None:
    """Restore a proof that the node kept on disk. Ignore it unless it convicts somebody in a known epoch."""
    try:
        key = proves(proof, node.verifier).key
    except Malformed:
        return
    if _needs_proof(node, key) and not isinstance(proof, Retraction):  # Only audits find retractions.
        _keep(node, proof)


def statement_of(node: NodeState, slot: bytes, challenge: bytes, now_us: int) -> Witnessed:
    """Return the node's answer about `slot`, without its signature."""
    stored = node.slots.current.get(slot)
    floor_us = node.slots.floor_of(slot)
    header = b"" if stored is None else stored.header
    return Witnessed(node.signing_incarnation, challenge, now_us, floor_us, slot, header, b"")


def renew_incarnation(node: NodeState) -> None:
    """Let no later signed answer count against an earlier one. Call this if an older entry may have come back."""
    node.signing_incarnation = digest_of(node.signing_incarnation)[:INCARNATION_BYTES]


def evidence(node: NodeState, request: m.Evidence, now_us: int, client: bytes | None) -> m.Reply:
    """Answer with a page of the node's proofs. Leave out proofs about slots that `client` may not read."""
    rights = node.configuration.rights_table
    found: list[Proof] = []
    at = request.first
    while at < len(node.evidence) and len(found) < m.EVIDENCE_PROOFS_MAX:
        proof = node.evidence[at]
        at += 1
        if (
            client is None
            or node.configuration.node_by_key(client) is not None
            or rights.may_read(client, parse_header(proof.first.header).slot)
        ):
            found.append(proof)
    return m.EvidenceReply(request.id, now_us, found, at if at < len(node.evidence) else 0)


def witness(node: NodeState, request: m.Witness, now_us: int) -> m.Reply:
    """Answer a `Witness` request with the slot's current header, signed. Raises Malformed."""
    configuration = node.configuration
    if not may_witness(configuration, request.slot):
        raise Malformed("answers are signed for registers and bases only, in namespaces of mode quorum")
    if node.index not in configuration.group_of(request.slot).members:
        raise Malformed("this node does not serve the slot")
    if not node.incarnation:
        raise Malformed("this node signs no answers")
    made = statement_of(node, request.slot, request.challenge, now_us)
    signature = node.sign(witness_string(configuration.digest, made))
    return m.WitnessReply(request.id, now_us, made.incarnation, made.floor_us, made.header, signature)


def _needs_proof(node: NodeState, key: bytes) -> bool:
    # One proof convicts. More would only take the room of proofs against other keys.
    return key not in node.accused and len(node.accused) < node.limits.evidence_max


def _keep(node: NodeState, proof: Proof) -> None:
    node.accused.add(convicted_by(proof))
    node.evidence.append(proof)


def _of_promise(promise: Promise) -> SignedHeader:
    path = merkle.path_of(promise.leaves, promise.position)
    return SignedHeader(
        promise.header.raw, promise.group, len(promise.leaves) // 32, promise.position, path, promise.intent
    )
