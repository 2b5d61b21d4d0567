"""An extra session checks the node's key, ends at a node's first fault, and gives its place to other sessions."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from quorumcache.core import messages as m
from quorumcache.net.dialing.blocking_session import SESSION_ERRORS, BlockingSession
from quorumcache.net.serving.admission import Admission
from quorumcache.net.tls import WrongNodeKey
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from quorumcache.wire.codec import Unreadable


@asynccontextmanager
async def _session(cluster: LocalCluster, node: int = 0, at: int = 0) -> AsyncIterator[BlockingSession]:
    nodes = cluster.configuration.nodes
    session = BlockingSession(cluster.configuration, nodes[node], ("127.0.0.1", int(nodes[at].address.split(":")[1])))
    try:
        await session.open(None, compress=False)
        yield session
    finally:
        session.close(is_orderly=True)


async def _next_payloads(session: BlockingSession) -> list[bytes]:
    async with asyncio.timeout(30):
        while not (payloads := session.receive()):  # noqa: ASYNC110 - the session has no event
            await asyncio.sleep(0.002)
    return payloads


@pytest.mark.parametrize(("tls", "error"), [(True, WrongNodeKey), (False, SESSION_ERRORS)])
async def test_a_node_at_another_nodes_address_gets_no_session(tls: bool, error: Any) -> None:
    async with LocalCluster(tls=tls) as cluster:
        with pytest.raises(error):
            await _session(cluster, node=0, at=1).__aenter__()


@pytest.mark.parametrize(
    "data",
    [b"\x82\x01x" * 2, b"\x89\x00" * 100, b"\x82\x7f" + (1 << 40).to_bytes(8), b"\x81\x01x", b"\x02\x01x", b"\xff\xff"],
    ids=["more answers than requests", "pings", "a giant frame", "text", "a fragment", "junk"],
)
async def test_frames_that_no_correct_node_sends_end_the_session(data: bytes) -> None:
    async with LocalCluster(f=0, tls=False) as cluster, _session(cluster) as session:
        ours, theirs = socket.socketpair()
        with session.socket, theirs:
            session.socket = ours
            session.send(b"\x00")
            theirs.sendall(data)
            with pytest.raises(Unreadable):
                session.receive()


async def test_an_extra_session_gives_its_place_to_a_client() -> None:
    async with LocalCluster(f=0) as cluster:
        cluster.node(0).server._admission._sessions_max = 2  # One place for clients without a key.
        async with _session(cluster) as extra:
            extra.send(codec.encode(m.Read(7, cluster.configuration.digest, [b"\x07default\0\x01k\0\0"])))
            assert codec.decode_replies((await _next_payloads(extra))[0])[0].id == 7
            assert await (await cluster.client(None)).get("k") is None
            with pytest.raises(SESSION_ERRORS):
                await _next_payloads(extra)
        with pytest.raises(SESSION_ERRORS):
            await _session(cluster).__aenter__()
        assert cluster.node(0).server.sessions_refused_count == 0


def test_extra_sessions_of_other_keys_end_when_the_node_is_full() -> None:
    admission, ended = Admission(4, frozenset()), []
    for key in (b"a", b"b", b"c", b"d"):
        assert not admission.refusal(key, is_extra=True)
        admission.enter_extra(key, key, lambda key=key: ended.append(key))
    assert admission.refusal(b"e", is_extra=True)
    assert not admission.refusal(b"e")
    admission.enter(b"e")
    assert (ended, admission.clients_count) == ([b"a"], 1)
    admission.leave_extra(b"a", b"a")
    assert admission.refusal(b"f", is_extra=True)
    admission.leave_extra(b"b", b"b")
    assert not admission.refusal(b"f", is_extra=True)
