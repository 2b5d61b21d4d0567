"""WATCH of a missing key notices that the key came and went, and nothing else."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorumcache.gateway.redis.commands import transactions
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import WITH_EXACT, Raw, serving

PASTS = {
    "never written": (b"PING\n", b"+PONG\r\n"),
    "deleted": (b"SET k 1\nDEL k\n", b"+OK\r\n:1\r\n"),
    "deleted with another": (b"MSET k 1 j 1\nPING\nDEL k j\n", b"+OK\r\n+PONG\r\n:2\r\n"),
}


@pytest.fixture
async def two() -> AsyncIterator[tuple[Raw, Raw]]:
    async with (
        LocalCluster(tls=False, namespaces=WITH_EXACT) as cluster,
        serving(await cluster.client()) as first,
        serving(await cluster.client()) as second,
    ):
        own, other = await Raw.open(first.port), await Raw.open(second.port)
        yield own, other
        await own.close()
        await other.close()


@pytest.mark.parametrize("written", [b"k", b"elsewhere"])
@pytest.mark.parametrize("past", PASTS)
async def test_exec_fails_only_if_the_key_came_and_went(two: tuple[Raw, Raw], past: str, written: bytes) -> None:
    own, other = two
    commands, replies = PASTS[past]
    transaction = b"MULTI\nSET %b 1\nEXEC\n" % written
    await own.ask(commands + b"WATCH k\n", replies + b"+OK\r\n")
    await other.ask(b"SET k 1\n", b"+OK\r\n")
    await other.ask(b"DEL k\n", b":1\r\n")
    await own.ask(transaction, b"+OK\r\n+QUEUED\r\n*-1\r\n")
    await own.ask(commands + b"WATCH k\n", replies + b"+OK\r\n")
    await own.ask(transaction, b"+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n")


@pytest.mark.parametrize(("comes_and_goes", "reply"), [(True, b"*-1\r\n"), (False, b"*1\r\n+OK\r\n")])
async def test_a_watch_outlasts_the_tombstone(two: tuple[Raw, Raw], comes_and_goes: bool, reply: bytes) -> None:
    own, other = two
    await own.ask(b"WATCH k\n", b"+OK\r\n")
    await asyncio.sleep(30)
    if comes_and_goes:
        await other.ask(b"SET k 1\n", b"+OK\r\n")
        await other.ask(b"DEL k\n", b":1\r\n")
    await asyncio.sleep(90)
    await own.ask(b"MULTI\nSET k 2\nEXEC\n", b"+OK\r\n+QUEUED\r\n" + reply)


async def test_exec_fails_if_the_gateway_could_not_read_the_missing_key_for_long(
    two: tuple[Raw, Raw], monkeypatch: pytest.MonkeyPatch
) -> None:
    own, _ = two
    monkeypatch.setattr(transactions, "_look", lambda session, watched: asyncio.sleep(0))
    await own.ask(b"WATCH k\n", b"+OK\r\n")
    await asyncio.sleep(30)
    await own.ask(b"MULTI\nSET k 2\nEXEC\n", b"+OK\r\n+QUEUED\r\n*-1\r\n")
