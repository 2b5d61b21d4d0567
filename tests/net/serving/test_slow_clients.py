"""Slow clients hold memory: replies that they do not read, and uploads that they do not finish.

This memory has one limit for all of them. Above the limit, the server disconnects the client that it has waited for
longest. A *peer* is here such a client, not a node.
"""

import asyncio

import pytest

from quorumcache.net.serving import slow_clients
from quorumcache.net.serving.slow_clients import SlowPeers


async def test_the_longest_wait_ends_first_and_only_as_many_as_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    """If memory is short, only as many peers are disconnected as necessary, the longest-waiting first."""
    monkeypatch.setattr(slow_clients, "GRACE_S", 0.0)
    ended: list[str] = []
    peers = SlowPeers[str](100, 60.0, ended.append)
    for name in "abc":
        peers.add(name, 30)
    peers.remove("a")
    peers.add("b", 30)
    assert (ended, peers.held_bytes) == ([], 90)
    peers.add("d", 20)
    assert (ended, peers.held_bytes, peers.ended_count) == (["b"], 50, 1)
    peers.remove("b")
    assert peers.held_bytes == 50


async def test_a_peer_is_not_ended_within_its_grace_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer is never disconnected during its first `GRACE_S` seconds, however much memory it needs."""
    monkeypatch.setattr(slow_clients, "GRACE_S", 0.01)
    ended: asyncio.Queue[str] = asyncio.Queue()
    peers = SlowPeers[str](100, 60.0, ended.put_nowait)
    peers.add("quick", 1000)
    peers.add("slow", 1000)
    assert ended.empty()
    peers.remove("quick")
    async with asyncio.timeout(10):
        assert await ended.get() == "slow"
    assert ended.empty()


async def test_each_peer_has_a_time_limit_and_a_minimum_size() -> None:
    """A peer is disconnected at its time limit. It counts as holding `least_bytes` even if it holds less."""
    ended: asyncio.Queue[str] = asyncio.Queue()
    peers = SlowPeers[str](1 << 20, 0.01, ended.put_nowait, least_bytes=10)
    peers.add("a", 0)
    peers.add("a", 3)
    assert peers.held_bytes == 10
    peers.add("b", 11)
    assert peers.held_bytes == 21
    async with asyncio.timeout(10):
        assert [await ended.get(), await ended.get()] == ["a", "b"]
    assert peers.held_bytes == 0
