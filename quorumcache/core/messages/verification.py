"""Verifies the signed parts of messages, for clients and nodes alike."""

from collections.abc import Iterator

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import Header, Malformed, parse_header
from quorumcache.core.proofs.certificate import Verifier, check_value
from quorumcache.core.proofs.lineage import check_lineage, is_ballot


def verify_lock(verifier: Verifier, configuration: Configuration, locked: m.Locked) -> Header:
    """Verify a lock's value, its writer's intent and its q votes, and return its header. Raises Malformed."""
    header = parse_header(locked.header)
    if not configuration.is_exact(header.slot) or not is_ballot(locked.ballot) or locked.ballot < header.stamp:
        raise Malformed("a lock outside the exact namespaces, or with a ballot below its header's stamp")
    check_lineage(header)
    check_value(header.raw, locked.salted)
    root = merkle.root_of(header.digest)
    if not verifier.has_signed_intent(header.writer, header.slot, root, locked.signature):
        raise Malformed("the locked header is not signed by its writer")
    verifier.check_votes(header.slot, root, locked.ballot, locked.votes)
    return header


def is_orphan_lock(verifier: Verifier, locked: m.Locked, since: Configuration | None = None) -> bool:
    """Do the same as `Verifier.is_orphan` for a verified lock."""
    header = parse_header(locked.header)
    then = verifier.check_votes(header.slot, merkle.root_of(header.digest), locked.ballot, locked.votes)
    return verifier.are_former(locked.votes, then, since)


def entries_in(bundle: m.Bundle, verifier: Verifier) -> Iterator[tuple[Header, m.Item]]:
    """Yield the entries of a bundle of mode primary, after verifying that their writer signed them.

    Raises Malformed.
    """
    certificate = bundle.certificate
    configuration, group = verifier.check_intent(certificate)
    check_leaves(bundle)
    for item in bundle.items:
        header = verifier.check_signed_header(item.header, certificate, configuration, group)
        check_position(bundle, item, header.digest)
        check_value(item.header, item.salted)
        yield header, item


def check_leaves(bundle: m.Bundle) -> None:
    """Raise Malformed if the bundle has leaves that are not those of its certificate's batch."""
    certificate = bundle.certificate
    leaves = bundle.leaves
    if leaves and (len(leaves) != 32 * certificate.count or merkle.root_of(leaves) != certificate.root):
        raise Malformed("the leaves do not lead to the certificate's root")


def check_position(bundle: m.Bundle, item: m.Item, digest: bytes) -> None:
    """Raise Malformed unless the batch has `digest` at the item's position. Call `check_leaves` first."""
    position = item.position
    if bundle.leaves:
        if item.path:
            raise Malformed("leaves and paths exclude each other")
        if bundle.leaves[position << 5 : (position + 1) << 5] != digest:
            raise Malformed("an item's header is not the one in its place of the batch")
    elif merkle.root_from_path(digest, position, bundle.certificate.count, item.path) != bundle.certificate.root:
        raise Malformed("an item's path does not lead to the certificate's root")
