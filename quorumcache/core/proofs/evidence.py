"""Proofs that a writer or a node misbehaved, and how to check them (§5.7 and §16).

There are three kinds: two intents of one writer for one slot and stamp with different digests; two such grants of one
node; and a node's signed answer that contradicts its earlier one. Anybody who knows the configuration gets the same
verdict.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from quorumcache.core import merkle
from quorumcache.core.config import Configuration, NodeInfo
from quorumcache.core.model import (
    BATCH_COUNT_MAX,
    HEADER_BYTES_MAX,
    SLOT_BYTES_MAX,
    Entry,
    Grant,
    Header,
    Malformed,
    parse_header,
    slot_parts,
)
from quorumcache.core.proofs.certificate import Verifier, grant_string, intent_string
from quorumcache.core.quorum import is_bitmap
from quorumcache.core.types.base import rank_of

_WITNESS_TAG: Final = b"quorumcache witness 1\x00"
_CHALLENGE_TAG: Final = b"quorumcache challenge 1\x00"
CHALLENGE_BYTES: Final = 32
INCARNATION_BYTES: Final = 16

_Bytes = Annotated[bytes, Meta(max_length=64)]
_Header = Annotated[bytes, Meta(max_length=HEADER_BYTES_MAX)]
_Path = Annotated[bytes, Meta(max_length=320)]
_TimeUs = Annotated[int, Meta(ge=0, le=1 << 62)]


class SignedHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A header that a writer signed in a batch, with its position there and the intent for the batch."""

    header: _Header
    group: _Bytes
    count: int
    position: int
    path: _Path
    signature: _Bytes


class GrantedHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A header that a node promised in a batch, with its position there and the grant for the batch."""

    header: _Header
    group: _Bytes
    count: int
    position: int
    path: _Path
    bitmap: Annotated[bytes, Meta(max_length=BATCH_COUNT_MAX // 8)]
    signature: _Bytes


class Witnessed(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node's signed answer about a slot: the header of its current entry (empty if there is none) and its shard's
    floor.

    `incarnation` names the node's start. `challenge` comes from the asker, and can prove that this answer was signed
    after another.
    """

    incarnation: _Bytes
    challenge: _Bytes
    clock_us: _TimeUs
    floor_us: _TimeUs
    slot: Annotated[bytes, Meta(max_length=SLOT_BYTES_MAX)]
    header: _Header
    signature: _Bytes


class Equivocation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=1):
    """Two intents of one writer for one slot and stamp, with different digests."""

    configuration: _Bytes
    first: SignedHeader
    second: SignedHeader


class DoubleGrant(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=2):
    """Two grants of one node, named by its public key, for one slot and stamp, with different digests."""

    configuration: _Bytes
    node: _Bytes
    first: GrantedHeader
    second: GrantedHeader


class Retraction(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=3):
    """Two signed answers of one node, named by its public key. The second contradicts the first, which came earlier."""

    configuration: _Bytes
    node: _Bytes
    first: Witnessed
    second: Witnessed


Proof = Equivocation | DoubleGrant | Retraction


class Verdict(NamedTuple):
    """The result of a proof: the role ("writer" or "node") and public key that it convicts, the offence, and the slot.

    `stamp` is the stamp of both headers. It is empty for a retraction.
    """

    role: str
    key: bytes
    offence: str
    slot: bytes
    stamp: bytes


def convicted_by(proof: Proof) -> bytes:
    """Return the key that a proof accuses: a writer's for an equivocation, otherwise a node's. Nothing is verified."""
    return parse_header(proof.first.header).writer if isinstance(proof, Equivocation) else proof.node


def contradict(first: Header, second: Header) -> bool:
    """Return whether the headers share slot and stamp but not the digest. Nobody may sign both."""
    return first.slot == second.slot and first.stamp == second.stamp and first.digest != second.digest


def retracts(first: Witnessed, second: Witnessed) -> str:
    """Return how a node's second answer contradicts its first one, or an empty string.

    Both have to be of one incarnation, about a slot that `may_witness` allows. The caller has to know that the second
    was signed later.
    """
    if second.floor_us < first.floor_us:
        return "the floor of its shard has fallen"
    if not first.header:
        return ""
    before = parse_header(first.header)
    if not second.header:
        if second.floor_us < before.time_us:
            return "the entry is gone, and the floor does not cover it"
        return ""
    after = parse_header(second.header)
    rank = rank_of(after.raw)
    rank_before = rank_of(before.raw)
    if rank < rank_before:
        return "an older entry is there again"
    if rank == rank_before and after.digest != before.digest:
        return "another entry is there under the same stamp"
    return ""


def may_witness(configuration: Configuration, slot: bytes) -> bool:
    """Return whether nodes sign answers about this slot.

    They do for registers and for bases of keys with fields, in namespaces of mode quorum that are not exact. Raises
    Malformed for a malformed slot.
    """
    namespace, _, field = slot_parts(slot)
    info = configuration.namespace(namespace)
    return not field and info is not None and info.mode == "quorum" and info.type != "exact"


def witness_string(configuration: bytes, witnessed: Witnessed) -> bytes:
    """Return the string that a node signs for an answer about a slot."""
    return b"".join(
        (
            _WITNESS_TAG,
            configuration,
            witnessed.incarnation,
            witnessed.challenge,
            witnessed.clock_us.to_bytes(8, "big"),
            witnessed.floor_us.to_bytes(8, "big"),
            len(witnessed.slot).to_bytes(2, "big"),
            witnessed.slot,
            witnessed.header,
        )
    )


def challenge_after(configuration: bytes, witnessed: Witnessed) -> bytes:
    """Return a challenge (32 bytes) that is a hash of the signed answer `witnessed`.

    An answer that contains this challenge must have been signed after `witnessed`.
    """
    signed = witness_string(configuration, witnessed) + witnessed.signature
    return blake2b(_CHALLENGE_TAG + signed, digest_size=CHALLENGE_BYTES).digest()


def proves(proof: Proof, verifier: Verifier) -> Verdict:
    """Return what the proof shows. Raises Malformed with the reason if it convicts nobody."""
    configuration = verifier.chain.get(proof.configuration)
    if configuration is None:
        raise Malformed("the proof names a configuration that is not known")
    if isinstance(proof, Equivocation):
        first, second = (check_signed(proof.configuration, s, verifier) for s in (proof.first, proof.second))
        _require_contradiction(first, second)
        return Verdict("writer", first.writer, "signed two headers under one stamp", first.slot, first.stamp)
    if configuration.node_by_key(proof.node) is None:
        raise Malformed("the configuration has no node with this key")
    if isinstance(proof, DoubleGrant):
        grants = (proof.first, proof.second)
        first, second = (_check_granted(proof.configuration, proof.node, g, verifier) for g in grants)
        _require_contradiction(first, second)
        return Verdict("node", proof.node, "promised two headers under one stamp", first.slot, first.stamp)
    return _check_retraction(proof, configuration, verifier)


def proofs_of(first: Entry, second: Entry, nodes: Sequence[NodeInfo]) -> list[Equivocation | DoubleGrant]:
    """Return everything that two verified entries prove if their headers contradict each other."""
    one = first.certificate
    other = second.certificate
    if one.configuration != other.configuration or not contradict(
        parse_header(first.header), parse_header(second.header)
    ):
        return []
    proofs: list[Equivocation | DoubleGrant] = [Equivocation(one.configuration, signed_in(first), signed_in(second))]
    if one.ballot or other.ballot:
        return proofs  # A node may grant both headers in two ballots (§17).
    granted = {grant.node: grant for grant in one.grants if _promises(grant, first.position)}
    for grant in other.grants:
        if _promises(grant, second.position) and (before := granted.get(grant.node)) is not None:
            key = nodes[grant.node].key
            proofs.append(DoubleGrant(one.configuration, key, _granted(first, before), _granted(second, grant)))
    return proofs


def check_signed(configuration: bytes, signed: SignedHeader, verifier: Verifier) -> Header:
    """Verify the writer's intent and return the header. Raises Malformed."""
    header, root = _in_batch(signed)
    if not verifier.is_signed(header.writer, intent_string(configuration, signed.group, root), signed.signature):
        raise Malformed("an intent is not signed by the header's writer")
    return header


def check_witnessed(configuration: bytes, node: bytes, witnessed: Witnessed, verifier: Verifier) -> None:
    """Check form and signature of a node's signed answer. Raises Malformed."""
    if len(witnessed.incarnation) != INCARNATION_BYTES or len(witnessed.challenge) != CHALLENGE_BYTES:
        raise Malformed("a signed answer is not of the right form")
    if not verifier.is_signed(node, witness_string(configuration, witnessed), witnessed.signature):
        raise Malformed("a signed answer is not signed by the node")
    if witnessed.header and parse_header(witnessed.header).slot != witnessed.slot:
        raise Malformed("a signed answer is about another slot than its entry")


def _in_batch(part: SignedHeader | GrantedHeader) -> tuple[Header, bytes]:
    header = parse_header(part.header)
    if not 1 <= part.count <= BATCH_COUNT_MAX:
        raise Malformed("a batch of an invalid size")
    root = merkle.root_from_path(header.digest, part.position, part.count, part.path)
    if root is None:
        raise Malformed("a path does not have the shape of its batch")
    return header, root


def _check_granted(configuration: bytes, node: bytes, granted: GrantedHeader, verifier: Verifier) -> Header:
    header, root = _in_batch(granted)
    bitmap = granted.bitmap
    position = granted.position
    if not is_bitmap(bitmap, granted.count) or not bitmap[position >> 3] >> (position & 7) & 1:
        raise Malformed("a grant does not promise the header")
    if not verifier.is_signed(node, grant_string(configuration, granted.group, root, bitmap), granted.signature):
        raise Malformed("a grant is not signed by the node")
    return header


def _require_contradiction(first: Header, second: Header) -> None:
    if (first.slot, first.stamp) != (second.slot, second.stamp):
        raise Malformed("the two headers are not of one slot and stamp")
    if not contradict(first, second):
        raise Malformed("the two headers are the same")


def _check_retraction(proof: Retraction, configuration: Configuration, verifier: Verifier) -> Verdict:
    first = proof.first
    second = proof.second
    for witnessed in (first, second):
        check_witnessed(proof.configuration, proof.node, witnessed, verifier)
    if first.slot != second.slot or not may_witness(configuration, first.slot):
        raise Malformed("the two answers are about different slots, or about a slot for which nodes sign no answers")
    if first.incarnation != second.incarnation:
        raise Malformed("the node restarted between the two answers")
    if second.challenge != challenge_after(proof.configuration, first):
        raise Malformed("nothing shows that the second answer was given after the first")
    how = retracts(first, second)
    if not how:
        raise Malformed("the second answer does not take back the first")
    return Verdict("node", proof.node, f"took back what it had signed: {how}", first.slot, b"")


def _promises(grant: Grant, position: int) -> bool:
    return bool(grant.bitmap[position >> 3] >> (position & 7) & 1)


def signed_in(entry: Entry) -> SignedHeader:
    """Return the part of an entry that its writer signed, for a proof."""
    certificate = entry.certificate
    return SignedHeader(
        entry.header, certificate.group, certificate.count, entry.position, entry.path, certificate.signature
    )


def _granted(entry: Entry, grant: Grant) -> GrantedHeader:
    certificate = entry.certificate
    return GrantedHeader(
        entry.header,
        certificate.group,
        certificate.count,
        entry.position,
        entry.path,
        grant.bitmap,
        grant.signature,
    )
