"""A client's session with one node ends when it should, and uses limited memory."""

import asyncio
import contextlib
from functools import partial

import pytest

from quorumcache.files.founding import found_cluster
from quorumcache.net.dialing.link import Link
from quorumcache.net.dialing.peers import Peers
from quorumcache.testing import LocalCluster
from tests.support.listening import listening


async def test_a_link_that_is_stopped_while_its_session_breaks_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    breaking = asyncio.Event()

    async def slow_to_end(*_: object) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            breaking.set()
            await asyncio.sleep(0.05)

    async with LocalCluster() as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(Link, "_write", slow_to_end)
            client = await cluster.client()
            await cluster.kill(0)
            await breaking.wait()
            async with asyncio.timeout(10):
                await client.close()


async def test_a_task_that_is_cancelled_while_it_closes_sessions_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node closes sessions when its epoch ends. If it lost a cancellation then, it could never be stopped."""
    closing, may_close = asyncio.Event(), asyncio.Event()
    closed: list[int] = []

    async def slow_to_close(self: Link) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            closing.set()
            await may_close.wait()
            closed.append(self.node.index)

    async def open_and_close() -> None:
        async with Peers(found_cluster(nodes=4).configuration, range(4), None):
            await asyncio.sleep(0)

    monkeypatch.setattr(Link, "_run", slow_to_close)
    task = asyncio.create_task(open_and_close())
    await closing.wait()
    task.cancel()
    may_close.set()
    await asyncio.wait([task])
    assert task.cancelled()
    assert sorted(closed) == [0, 1, 2, 3]


async def test_a_client_follows_no_redirect() -> None:
    """A client does not follow an HTTP redirect from a node's address."""
    asked: list[str] = []

    async def answer(name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        asked.append(name)
        writer.write(b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:%d/\r\nContent-Length: 0\r\n\r\n" % port)
        await writer.drain()
        writer.close()

    async with LocalCluster(tls=False) as cluster:
        await cluster.kill(0)
        own_port = int(cluster.configuration.nodes[0].address.partition(":")[2])
        async with listening(partial(answer, "elsewhere")) as port, listening(partial(answer, "node"), port=own_port):
            client = await cluster.client()
            while "redirect" not in client.unreachable.get("n0", ""):  # noqa: ASYNC110 - there is no event for this
                await asyncio.sleep(0.01)
            assert set(asked) == {"node"}


async def test_waiting_requests_are_limited_even_if_a_silent_node_allows_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client limits the requests that wait for a node, even if the node allows more."""
    monkeypatch.setattr("quorumcache.net.serving.server.CREDIT_BYTES", 1 << 30)
    monkeypatch.setattr("quorumcache.net.dialing.request_queue.BACKLOG_BYTES_MAX", 100_000)
    async with LocalCluster(byzantine={3: "silent"}) as cluster:
        client = await cluster.client()
        for _ in range(20):
            await client.set("k", bytes(20_000))
        assert client._engine.links[3]._requests.under_way_bytes <= 100_000


async def test_a_node_that_ends_each_session_at_once_is_left_alone_for_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client waits longer and longer before it opens another session with such a node."""
    opened, open_ = 0, Link._open

    async def count(self: Link) -> object:
        nonlocal opened
        opened += self.node.index == 3 and self in client._engine.links.values()
        return await open_(self)

    async with LocalCluster(tls=False, byzantine={3: "garbage-frames"}) as cluster:
        client = await cluster.client()
        monkeypatch.setattr(Link, "_open", count)
        for _ in range(200):
            await client.get("k")
            await asyncio.sleep(0.01)
        assert opened <= 8


async def test_a_bug_in_handling_a_reply_is_logged_and_the_session_opens_again(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[BaseException] = []
    monkeypatch.setattr("quorumcache.net.dialing.link._log.error", lambda *_, exc_info: logged.append(exc_info))
    async with LocalCluster(f=0, tls=False) as cluster, await cluster.client() as client:
        link = client._engine.links[0]
        on_replies = link._on_replies

        def fail_once(*_: object) -> None:
            link._on_replies = on_replies
            raise AssertionError("planted")

        link._on_replies = fail_once
        assert await client.get("k") is None
    assert [str(each) for each in logged] == ["planted"]


async def test_a_link_ends_even_if_connecting_swallows_the_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    opened, really_open = asyncio.Event(), Link._open

    async def open_and_swallow(self: Link) -> object:
        session = await really_open(self)
        opened.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return session

    async with LocalCluster(f=0, tls=False) as cluster:
        monkeypatch.setattr(Link, "_open", open_and_swallow)
        async with Peers(cluster.configuration, [0], None) as peers:
            await opened.wait()
        assert not peers.links[0].up
