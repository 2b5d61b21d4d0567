"""A server works on large requests in pieces and answers other clients in between (§3).

A *slice* is the time for which it works on one session without a pause. The server never confirms a piece that storage
has refused.
"""

import asyncio
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest

from quorumcache.core import messages as m
from quorumcache.core.node import split_requests
from quorumcache.core.node.node import Node
from quorumcache.core.node.split_requests import SplitRequest, cut
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.net.serving import answers
from quorumcache.net.serving.fair_scheduler import SLICE_NS, FairScheduler
from quorumcache.net.serving.server import NodeServer
from quorumcache.wire import codec
from quorumcache.wire.keys import verify
from tests.support.batches import Draft
from tests.support.cluster import START_US, configuration_of, key_of, slot

CONFIGURATION = configuration_of()
KEY = key_of("node 0")
#: The time that each piece takes, by the simulated clock of these tests.
PIECE_NS = SLICE_NS // 3
PIECES_A_SLICE = 4  # including the piece that exceeds the slice


class Handler:
    """A node whose pieces take `PIECE_NS` each. Its storage accepts or refuses writes as `stores` says."""

    def __init__(self, *stores: bool) -> None:
        self.node = Node(CONFIGURATION, 0, KEY.sign, Verifier(verify, [CONFIGURATION]), started_us=None)
        self.journal = self.node.slots.journal = Journal()
        self.now_ns = 0
        self.pieces_count = 0
        self.whole_count = 0
        self._stores: Iterator[bool] = iter(stores)

    def handle(self, request: m.Request, client: bytes) -> m.Reply:
        self.whole_count += 1
        return self.node.handle(request, START_US)

    def cut(self, request: m.Request) -> SplitRequest | None:
        return cut(self.node, request)

    def go_on(self, piecewise: SplitRequest, client: bytes) -> m.Reply | None:
        self.now_ns += PIECE_NS
        self.pieces_count += 1
        return piecewise.step(START_US)

    def gather(self) -> Sequence[m.Reply]:
        return ()

    def sign(self) -> None:
        """Do nothing, because no signature is delayed here."""

    def stored(self, answered: object = ()) -> bool:
        if next(self._stores, True):
            self.journal.clear()
            return True
        self.node.slots.undo(self.journal)
        return False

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


@pytest.fixture
def handler(monkeypatch: pytest.MonkeyPatch) -> Handler:
    """Return a node whose clock only advances with its pieces."""
    return timed(Handler(), monkeypatch)


def timed(handler: Handler, monkeypatch: pytest.MonkeyPatch) -> Handler:
    monkeypatch.setattr(answers, "time", SimpleNamespace(perf_counter_ns=lambda: handler.now_ns))
    return handler


class Session:
    """The server's side of one client's session. Each frame arrives after the previous one was answered."""

    def __init__(self, server: NodeServer, client: bytes, frames: list[list[m.Request]], handler: Handler) -> None:
        self.replies: list[m.AnyReply] = []
        self.began: list[int] = []
        self.waited: list[int] = []
        self._frames = [codec.join([codec.encode(each) for each in frame]) for frame in frames]
        self._handler = handler
        self._server = server
        self._client = client

    async def serve(self) -> None:
        channel: Any = SimpleNamespace(
            opener=SimpleNamespace(open=lambda data: data),
            sealer=SimpleNamespace(seal=lambda data: data),
            client=self._client,
        )
        websocket: Any = Mock([], receive=self._receive, send_bytes=self._send)
        connection = Mock(received_bytes=0)
        await self._server._serve(websocket, channel, connection)

    async def _receive(self) -> Any:
        await asyncio.sleep(0)
        if not self._frames:
            return SimpleNamespace(type=aiohttp.WSMsgType.CLOSE, data=b"")
        self.began.append(self._handler.pieces_count)
        return SimpleNamespace(type=aiohttp.WSMsgType.BINARY, data=self._frames.pop(0))

    async def _send(self, data: bytes) -> None:
        self.waited.append(self._handler.pieces_count - self.began[-1])
        self.replies += codec.decode_replies(data)


def server_of(handler: Handler) -> NodeServer:
    server = NodeServer(CONFIGURATION, KEY, handler, host="127.0.0.1", port=0)
    # A client that uses much of the node's time normally has to pause (see test_fair_scheduler.py). Turn that off here.
    server.scheduler = FairScheduler(is_exempt=lambda _: True, clock_ns=lambda: handler.now_ns)
    return server


def large(count: int = 40 * split_requests.PIECE_COUNT, *, nonce: int = 0) -> Draft:
    draft = Draft(CONFIGURATION, nonce=nonce)
    group = CONFIGURATION.group_of(slot("key 0"))
    number = 0
    while len(draft.headers) < min(count, 1024):
        if CONFIGURATION.group_of(slot(f"key {number}")) is group:
            draft.put(f"key {number}")
        number += 1
    return draft


def test_a_small_request_waits_for_at_most_one_slice_of_a_large_one(handler: Handler) -> None:
    """A small request waits for one slice of a large one at most."""
    draft = large()
    server = server_of(handler)
    heavy = Session(server, b"heavy", [[draft.prepare()], [draft.commit()]], handler)
    light = Session(server, b"light", [[m.Ping(i, CONFIGURATION.digest)] for i in range(20)], handler)

    async def both() -> None:
        await asyncio.gather(heavy.serve(), light.serve())

    asyncio.run(both())
    assert [type(reply) for reply in heavy.replies] == [m.PrepareReply, m.CommitReply]
    assert len(light.replies) == 20
    assert handler.pieces_count > 3 * len(draft.headers) // split_requests.PIECE_COUNT
    assert max(light.began) > 10 * PIECES_A_SLICE, "the small requests must arrive during the large one"
    assert max(light.waited) <= PIECES_A_SLICE


def test_all_sessions_of_one_key_share_that_keys_time(handler: Handler) -> None:
    server = server_of(handler)
    heavy = [Session(server, b"heavy", [[large(nonce=i).prepare()]], handler) for i in range(8)]
    light = Session(server, b"light", [[m.Ping(i, CONFIGURATION.digest)] for i in range(40)], handler)

    async def all_of_them() -> None:
        await asyncio.gather(*(each.serve() for each in heavy), light.serve())

    asyncio.run(all_of_them())
    assert all(len(each.replies) == 1 for each in heavy)
    assert max(light.began) > 100
    # In each loop iteration, a key may use one millisecond, plus the rest of the slice that is running then.
    assert max(light.waited[1:]) <= 1_000_000 // PIECE_NS + PIECES_A_SLICE


def test_a_small_request_is_handled_at_once(handler: Handler) -> None:
    """A small request is not divided into pieces."""
    session = Session(
        server_of(handler), b"", [[large(split_requests.PIECE_COUNT).prepare()], [large(3).prepare()]], handler
    )
    asyncio.run(session.serve())
    assert (handler.pieces_count, handler.whole_count, len(session.replies)) == (0, 2, 2)


@pytest.mark.parametrize("fails_at", range(6))
def test_a_piece_that_storage_refused_is_not_granted(fails_at: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """§3: if storage refuses a piece, its promises are undone, and the whole request is handled again."""
    handler = timed(Handler(*[True] * fails_at, False), monkeypatch)
    draft = large(20 * split_requests.PIECE_COUNT)
    session = Session(server_of(handler), b"", [[draft.prepare()], [draft.commit()]], handler)
    asyncio.run(session.serve())
    prepared, committed = session.replies
    assert isinstance(prepared, m.PrepareReply)
    assert isinstance(committed, m.CommitReply)
    assert not prepared.refusals
    assert handler.whole_count == 1, "the request must be handled again as a whole, exactly once"
    assert committed.codes == bytes(len(draft.headers))
    assert len(handler.node.slots.current) == len(draft.headers)
    assert not handler.node.slots.promises


def test_a_grant_names_only_promises_that_are_there(monkeypatch: pytest.MonkeyPatch) -> None:
    """After such a failure the node really has every promise that its reply grants."""
    for fails_at in range(12):
        handler = timed(Handler(*[True] * fails_at, False), monkeypatch)
        draft = large(20 * split_requests.PIECE_COUNT)
        session = Session(server_of(handler), b"", [[draft.prepare()]], handler)
        asyncio.run(session.serve())
        assert isinstance(session.replies[0], m.PrepareReply)
        assert not session.replies[0].refusals
        assert len(handler.node.slots.promises) == len(draft.headers)
