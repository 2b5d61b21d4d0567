"""Signs a node's votes and grants, several of them with one signature (§17)."""

from collections.abc import Callable
from itertools import batched

from quorumcache.core.messages import BallotReply
from quorumcache.core.model import Sign
from quorumcache.core.proofs.ballots import SIGNATURE_BYTES, TOGETHER_MAX, signed_together

#: Called with a string that was signed, and its signature.
Remember = Callable[[bytes, bytes], None]


class BallotSigner:
    """Signs a node's votes and grants: each at once, or all together between `gather` and `sign`.

    Store every vote of a batch before you send any of them. A peer that receives one proof of the batch can derive the
    proofs of the others.
    """

    def __init__(self, sign: Sign) -> None:
        self._sign = sign
        self._waiting: list[tuple[BallotReply, bytes, Remember]] | None = None
        self._replies: list[BallotReply] = []

    def gather(self) -> list[BallotReply]:
        """Let further replies wait for `sign`, and return the list that will collect them.

        Replies that still wait from an earlier call are dropped.
        """
        self._waiting = []
        self._replies = []
        return self._replies

    def add(self, reply: BallotReply, message: bytes, remember: Remember) -> None:
        """Sign `message` for `reply`, at once or in `sign`. `remember` gets the signed string and its signature."""
        if self._waiting is None:
            reply.signature = self._sign(message)
            remember(message, reply.signature)
        else:
            self._waiting.append((reply, message, remember))
            self._replies.append(reply)

    def sign(self) -> None:
        """Sign all waiting replies. Later replies are signed at once again."""
        waiting = self._waiting
        self._waiting = None
        if not waiting:
            return
        messages = list(dict.fromkeys(message for _, message, _ in waiting))
        signed: dict[bytes, tuple[bytes, bytes]] = {}  # message -> its proof, and the signed string
        for some in batched(messages, TOGETHER_MAX):
            proofs, string = signed_together(some, self._sign)
            signed.update((message, (proof, string)) for message, proof in zip(some, proofs, strict=True))
        for reply, message, remember in waiting:
            reply.signature, string = signed[message]
            remember(string, reply.signature[:SIGNATURE_BYTES])
