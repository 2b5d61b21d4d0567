"""A relative time to live counts from the write, and an absolute one stays. The clock is virtual."""

import asyncio

import pytest

from quorumcache.testing import LocalCluster
from tests.support.overload import jam
from tests.support.redis_gateway import PLAIN, WITH_EXACT, Raw, serving

WRITES = {
    b"string": (b"SET string v EX 5\n", b"+OK\r\n"),
    b"psetex": (b"PSETEX psetex 5000 v\n", b"+OK\r\n"),
    b"merged": (b"SET merged v\nEXPIRE merged 5\n", b"+OK\r\n:1\r\n"),
    b"hash": (b"EXPIRE hash 5\n", b":1\r\n"),
    b"multi": (b"MULTI\nSETEX multi 5 v\nSET other v\nEXEC\n", b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n"),
}


@pytest.mark.parametrize("is_plain", [False, True])
async def test_the_wait_for_the_window_uses_up_no_time_to_live(is_plain: bool) -> None:
    async with LocalCluster(tls=False, namespaces=WITH_EXACT) as cluster:
        client = await cluster.client()
        async with serving(client, databases=PLAIN if is_plain else {}) as gateway:
            raw, *writers = everyone = [await Raw.open(gateway.port) for _ in range(1 + len(WRITES))]
            await raw.ask(b"HSET hash f v\n", b":1\r\n")
            free, at_s = jam(client), client.time_us // 10**6 + 100
            raw.writer.write(b"SET fixed v EXAT %d\n" % at_s)
            for each, (request, _) in zip(writers, WRITES.values(), strict=True):
                each.writer.write(request)
            await asyncio.sleep(3)
            free()
            for each, (_, reply) in zip(writers, WRITES.values(), strict=True):
                await each.ask(b"", reply)
            await raw.ask(b"EXPIRETIME fixed\n", b"+OK\r\n:%d\r\n" % at_s)
            assert {key: await raw.line(b"TTL %b\n" % key) for key in WRITES} == dict.fromkeys(WRITES, b":5")
            await asyncio.gather(*(each.close() for each in everyone))
