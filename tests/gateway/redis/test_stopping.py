"""An orderly stop of the gateway: a client gets the reply to each command that has had an effect."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorumcache.client import Client
from quorumcache.net.serving import stopping
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import WITH_EXACT, Raw, serving, words


@pytest.fixture
async def own_client() -> AsyncIterator[Client]:
    async with LocalCluster(f=0, tls=False, namespaces=WITH_EXACT) as cluster:
        yield await cluster.client()


async def last_bytes(link: Raw) -> bytes:
    try:
        return await link.rest()
    except ConnectionError:
        return b""
    finally:
        await link.close()


@pytest.mark.parametrize("turns", [0, 1, 2, 3, 5, 8, 13, 21, 34])
async def test_each_popped_item_reaches_its_client_wherever_the_stop_falls(own_client: Client, turns: int) -> None:
    async with serving(own_client) as gateway:
        pusher, *poppers = [await Raw.open(gateway.port) for _ in range(5)]
        await pusher.ask(b"RPUSH jobs job job\r\n", b":2\r\n")
        for popper in poppers:
            await popper.ask(b"PING\r\n", b"+PONG\r\n")
        for link in (*poppers, pusher):
            link.writer.write(b"RPUSH jobs job\r\n" if link is pusher else b"BRPOP jobs 0\r\n")
        for _ in range(turns):
            await asyncio.sleep(0)
        cut_count, pushed, *popped = await asyncio.gather(gateway.drain(), *map(last_bytes, (pusher, *poppers)))
    assert cut_count == 0
    assert set(popped) <= {b"", b"*2\r\n$4\r\njobs\r\n$3\r\njob\r\n"}
    async with serving(own_client) as gateway:
        link = await Raw.open(gateway.port)
        await link.ask(b"LLEN jobs\r\n", b":%d\r\n" % (2 + bool(pushed) - sum(map(bool, popped))))
        await link.close()


async def test_a_worker_may_note_its_popped_job_but_gets_no_further_one(own_client: Client) -> None:
    async with serving(own_client) as gateway:
        popper, other = await Raw.open(gateway.port), await Raw.open(gateway.port)
        await other.ask(b"RPUSH jobs job job\r\n", b":2\r\n")
        await popper.ask(b"BRPOP jobs 0\r\n", b"*2\r\n$4\r\njobs\r\n$3\r\njob\r\n")
        draining = asyncio.create_task(gateway.drain())
        await other.ask(b"HSET unacked 1 job\r\n", b":1\r\n")
        popper.writer.write(b"BRPOP jobs 0\r\n")
        assert await last_bytes(popper) == b""
        await other.ask(b"LLEN jobs\r\n", b":1\r\n")
        assert await last_bytes(other) == b""
        assert await draining == 0


@pytest.mark.parametrize(("begin_s_max", "is_whole"), [(3, True), (0, False)])
async def test_a_pipeline_that_has_arrived_runs_and_later_requests_do_not(
    own_client: Client, monkeypatch: pytest.MonkeyPatch, begin_s_max: float, is_whole: bool
) -> None:
    monkeypatch.setattr(stopping, "BEGIN_S_MAX", begin_s_max)
    async with serving(own_client) as gateway:
        link = await Raw.open(gateway.port)
        assert await link.line(words(b"INCR", b"count") * 500) == b":1"
        draining = asyncio.create_task(gateway.drain())
        await asyncio.sleep(0)
        link.writer.write(words(b"INCR", b"count"))
        answered = int((await last_bytes(link)).split()[-1][1:])
        assert await draining == 0
    assert answered == 500 if is_whole else answered < 500
    async with serving(own_client) as gateway:
        link = await Raw.open(gateway.port)
        await link.ask(b"INCRBY count 0\r\n", b":%d\r\n" % answered)
        await link.close()


async def test_a_client_that_reads_nothing_holds_up_the_stop_only_for_its_limit(
    own_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stopping, "DRAIN_S_MAX", 2)
    async with serving(own_client) as gateway:
        link = await Raw.open(gateway.port, receive_bytes=4096)
        await link.ask(words(b"SET", b"page", bytes(1_000_000)), b"+OK\r\n")
        assert await link.line(words(b"GET", b"page") * 32) == b"$1000000"
        assert await gateway.drain() == 1
        link.writer.transport.abort()
