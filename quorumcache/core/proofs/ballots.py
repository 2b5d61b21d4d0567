"""One signature for many votes and grants of a node, or for many intents of a writer (§17).

A single message is signed directly, in 64 bytes. Several messages are the leaves of a tree whose root is signed once.
Each then gets a *proof*: the signature and its path in the tree.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from quorumcache.core import merkle
from quorumcache.core.model import Grant, Sign

SIGNATURE_BYTES: Final = 64
#: The most messages under one signature.
TOGETHER_MAX: Final = 256
_PATH_FROM: Final = SIGNATURE_BYTES + 4
#: A signature, the count of leaves, the place among them, and a path of at most 8 levels.
PROOF_BYTES_MAX: Final = _PATH_FROM + 32 * 8
_BALLOTS_TAG: Final = b"quorumcache ballots 1\x00"
_new_leaf_hash: Final = blake2b(b"\x00", digest_size=32).copy


def ballots_string(root: bytes) -> bytes:
    """Return the string that is signed for all votes, grants or intents under `root` (32 bytes)."""
    return _BALLOTS_TAG + root


def leaf_of(message: bytes) -> bytes:
    """Return the leaf for `message`, the string that would be signed for a single vote, grant or intent."""
    state = _new_leaf_hash()
    state.update(message)
    return state.digest()


def string_under(message: bytes, proof: bytes) -> bytes | None:
    """Return the string that the signature in `proof` must cover to prove `message`. None if the proof is malformed."""
    if not _PATH_FROM < len(proof) <= PROOF_BYTES_MAX:
        return None
    count = int.from_bytes(proof[SIGNATURE_BYTES : SIGNATURE_BYTES + 2], "big")
    place = int.from_bytes(proof[SIGNATURE_BYTES + 2 : _PATH_FROM], "big")
    if not 2 <= count <= TOGETHER_MAX:
        return None
    root = merkle.root_from_path(leaf_of(message), place, count, proof[_PATH_FROM:])
    return None if root is None else ballots_string(root)


def tails_of(leaves: bytes) -> list[bytes]:
    """Return for each leaf the part of its proof that follows the signature."""
    count = len(leaves) >> 5
    if count == 1:
        return [b""]
    head = count.to_bytes(2, "big")
    return [head + place.to_bytes(2, "big") + path for place, path in enumerate(merkle.paths_of(leaves))]


def proofs_of(signed: Sequence[Grant], leaves: bytes) -> list[tuple[Grant, ...]]:
    """Split votes or grants that cover all `leaves` into separate ones for each leaf.

    Item i of the result is a copy of `signed` in which each signature is extended to the proof for leaf i.
    """
    tails = tails_of(leaves)
    by_node = [[Grant(each.node, each.bitmap, each.signature + tail) for tail in tails] for each in signed]
    return list(zip(*by_node, strict=True)) if signed else [()] * len(tails)


class SignedTogether:
    """1 to 256 messages under one signature. `string` is the string to sign.

    `leaves` are the messages' leaves, joined. Pass them if you know them.
    """

    __slots__ = ("leaves", "string")

    def __init__(self, messages: Sequence[bytes], leaves: bytes = b"") -> None:
        count = len(messages)
        if not 1 <= count <= TOGETHER_MAX:
            raise ValueError(f"1 to {TOGETHER_MAX} are signed together, not {count}")
        self.leaves = leaves or b"".join([leaf_of(message) for message in messages])
        self.string = messages[0] if count == 1 else ballots_string(merkle.root_of(self.leaves))

    def tails(self) -> list[bytes]:
        """See `tails_of`."""
        return tails_of(self.leaves)


def signed_together(messages: Sequence[bytes], sign: Sign) -> tuple[list[bytes], bytes]:
    """Sign 1 to 256 `messages` with one signature. Return a proof for each, and the string that was signed."""
    together = SignedTogether(messages)
    signature = sign(together.string)
    return [signature + tail for tail in together.tails()], together.string
