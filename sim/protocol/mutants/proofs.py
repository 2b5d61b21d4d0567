"""Mutants of votes and grants that share one signature (§17)."""

from hashlib import blake2b
from types import SimpleNamespace
from typing import Any, Final

from quorumcache.core import merkle
from quorumcache.core.proofs import ballots
from quorumcache.core.proofs.certificate import Verifier
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_AIM: Final[dict[str, Any]] = {
    "features_add": ("exact", "burst"),
    "features_drop": ("revoke",),
    "liars": 1,
    "byzantine_writers": 1,
    "writer_attacks": ("borrowed_proofs",),
}


@add("17, proofs: the path of each proof has to lead to the signed root", fast=True, **_AIM)
def _path_not_checked(patches: Patches) -> None:
    """Accept every leaf of a tree whose root the node has signed once."""
    known: set[bytes] = set()

    @patches.around(Verifier, "is_ballot_signed")
    def mutant(check: Any, self: Verifier, signer: bytes, message: bytes, proof: bytes) -> bool:
        name = signer + proof[: ballots.SIGNATURE_BYTES]
        if len(proof) > ballots.SIGNATURE_BYTES and name in known:
            return True
        good: bool = check(self, signer, message, proof)
        if good:
            known.add(name)
        return good


@add("17, proofs: a leaf says whether it is a vote or a grant", **_AIM)
def _leaf_without_its_tag(patches: Patches) -> None:
    patches.wrap(ballots, "leaf_of", lambda leaf_of: lambda message: leaf_of(message[message.index(b"\x00") :]))


@add("17, proofs: the root depends on the number of leaves", fast=True, **_AIM)
def _count_not_bound(patches: Patches) -> None:
    def root_from_path(leaf: bytes, position: int, count: int, path: bytes) -> bytes | None:
        if merkle.root_from_path(leaf, position, count, path) is None:
            return None
        node = leaf
        last = count - 1
        siblings = [path[at : at + 32] for at in range(0, len(path), 32)]
        while last:
            if position ^ 1 <= last:
                sibling = siblings.pop(0)
                pair = sibling + node if position & 1 else node + sibling
                node = blake2b(b"\x01" + pair, digest_size=32).digest()
            position = position >> 1
            last = last >> 1
        return node

    def root_of(leaves: bytes) -> bytes:
        root = root_from_path(leaves[:32], 0, len(leaves) >> 5, merkle.path_of(leaves, 0))
        assert root is not None
        return root

    patches.set(
        ballots, "merkle", SimpleNamespace(root_of=root_of, root_from_path=root_from_path, paths_of=merkle.paths_of)
    )


@add("17, proofs: the position of a leaf is below the number of leaves", **_AIM)
def _place_beyond_the_count(patches: Patches) -> None:
    """Ignore the high bits of a position that is too large for the tree."""

    def root_from_path(leaf: bytes, position: int, count: int, path: bytes) -> bytes | None:
        return merkle.root_from_path(leaf, position & ((1 << (count - 1).bit_length()) - 1), count, path)

    patches.set(
        ballots,
        "merkle",
        SimpleNamespace(root_of=merkle.root_of, root_from_path=root_from_path, paths_of=merkle.paths_of),
    )
