"""A server signs all votes and grants of one frame together (§17).

It sends them only after they are stored.
"""

import asyncio
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest

from quorumcache.core import messages as m
from quorumcache.core.node.ballot_signer import BallotSigner
from quorumcache.core.node.node import Node
from quorumcache.core.node.split_requests import SplitRequest, cut
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.proofs.certificate import Verifier, vote_string
from quorumcache.net.serving import answers
from quorumcache.net.serving.server import NodeServer
from quorumcache.wire import codec
from quorumcache.wire.keys import verify
from tests.support.cluster import START_US, key_of
from tests.support.exact import Hand, exact_configuration

CONFIGURATION = exact_configuration()
KEY = key_of("node 0")


class Handler:
    """A node that records what happens in which order. Its storage accepts or refuses writes as `stores` says."""

    def __init__(self, *stores: bool) -> None:
        self.happened: list[str] = []
        self.ballots = BallotSigner(self._sign)
        verifier = Verifier(verify, [CONFIGURATION])
        self.node = Node(CONFIGURATION, 0, self._sign, verifier, started_us=None, ballots=self.ballots)
        self.journal = self.node.slots.journal = Journal()
        self.breaks_at = -1
        self._stores: Iterator[bool] = iter(stores)

    def _sign(self, message: bytes) -> bytes:
        self.happened.append("sign")
        return KEY.sign(message)

    def handle(self, request: m.Request, client: bytes) -> m.Reply | None:
        if request.id == self.breaks_at:
            raise RuntimeError("the session ends here")
        return self.node.handle(request, START_US)

    def cut(self, request: m.Request) -> SplitRequest | None:
        return cut(self.node, request)

    def go_on(self, piecewise: SplitRequest, client: bytes) -> m.Reply | None:
        return piecewise.step(START_US)

    def gather(self) -> Sequence[m.Reply]:
        return self.ballots.gather()

    def sign(self) -> None:
        self.ballots.sign()

    def stored(self, answered: object = ()) -> bool:
        takes = next(self._stores, True)
        self.happened.append("store" if takes else "refuse")
        if takes:
            self.journal.clear()
        else:
            self.node.slots.undo(self.journal)
        return takes

    def forget(self, asker: object) -> None:
        """Do nothing, because this node keeps no requests waiting."""

    def lacking(self, request: m.Request) -> int:
        return 0

    def fetch(self) -> bool:
        return True

    def clock_us(self) -> int:
        return START_US

    def status(self) -> dict[str, Any]:
        return {}


def ask(handler: Handler, *frames: list[m.Request]) -> list[list[m.BallotReply]]:
    """Return the answers of one session to these frames, in a list for each reply frame."""
    messages = [
        SimpleNamespace(type=aiohttp.WSMsgType.BINARY, data=codec.join([codec.encode(each) for each in frame]))
        for frame in frames
    ]
    messages.append(SimpleNamespace(type=aiohttp.WSMsgType.CLOSE, data=b""))
    sent: list[bytes] = []

    async def receive() -> Any:
        return messages.pop(0)

    async def send_bytes(data: bytes) -> None:
        handler.happened.append("send")
        sent.append(data)

    async def serve() -> None:
        server = NodeServer(CONFIGURATION, KEY, handler, host="127.0.0.1", port=0)
        websocket: Any = Mock([], receive=receive, send_bytes=send_bytes)
        channel: Any = SimpleNamespace(
            opener=SimpleNamespace(open=lambda data: data), sealer=SimpleNamespace(seal=lambda data: data), client=b""
        )
        connection = Mock(received_bytes=0)
        await server._serve(websocket, channel, connection)

    asyncio.run(serve())
    replies = [codec.decode_replies(data) for data in sent]
    assert all(isinstance(reply, m.BallotReply) for frame in replies for reply in frame)
    return replies  # type: ignore[return-value]


def votes(count: int, first: int = 0) -> list[m.Request]:
    """Return requests for votes, each for another key."""
    found: list[m.Request] = []
    for number in range(first, first + count):
        hand = Hand(CONFIGURATION, START_US, key=f"k{number}")
        vote = hand.vote()
        vote.id = number
        found.append(vote)
    return found


@pytest.fixture(autouse=True)
def _all_in_one_part(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answers, "SLICE_NS", 1 << 60)  # so that a slow machine does not divide a frame


def counts(replies: list[m.BallotReply]) -> list[int]:
    """Return for each reply how many votes its signature covers."""
    verifier = Verifier(verify, [CONFIGURATION])
    found = []
    for reply in replies:
        hand = Hand(CONFIGURATION, START_US, key=f"k{reply.id}")
        assert verifier.is_ballot_signed(KEY.public, string_of(hand), reply.signature)
        found.append(1 if len(reply.signature) == 64 else int.from_bytes(reply.signature[64:66], "big"))
    return found


def string_of(hand: Hand) -> bytes:
    return vote_string(CONFIGURATION.digest, hand.group.id, hand.root, hand.stamp)


def test_a_frame_has_one_signature_before_it_is_stored_and_sent() -> None:
    """The server signs a frame's votes once, then stores them, then sends them."""
    handler = Handler()
    one, other = ask(handler, votes(5), votes(1, 5))
    assert handler.happened == ["sign", "store", "send", "sign", "store", "send"]
    assert [reply.id for reply in one] == list(range(5))
    assert counts(one) == [5] * 5
    assert counts(other) == [1]


def test_a_part_that_took_too_long_is_signed_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a frame takes too long, the server signs and sends its first part before it continues."""
    monkeypatch.setattr(answers, "SLICE_NS", -1)
    handler = Handler()
    replies = ask(handler, votes(3))
    assert [counts(part) for part in replies] == [[1], [1], [1]]
    assert handler.happened[:9] == ["sign", "store", "send"] * 3


def test_no_sent_proof_covers_an_unstored_vote() -> None:
    """If storage refuses a frame, the server signs each vote alone.

    A shared signature would also prove votes that are not stored.
    """
    handler = Handler(False)
    (replies,) = ask(handler, votes(3))
    assert counts(replies) == [1, 1, 1]
    assert handler.happened == ["sign", "refuse", "sign", "sign", "sign", "store", "send"]


def test_votes_of_a_broken_session_are_never_signed() -> None:
    """Votes of a session that broke are not signed together with those of the next one."""
    handler = Handler()
    handler.breaks_at = 2
    with pytest.raises(RuntimeError):
        ask(handler, votes(3))
    assert handler.happened == []
    (replies,) = ask(handler, votes(2, 3))
    assert counts(replies) == [2, 2]
