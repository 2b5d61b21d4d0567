"""Calls of ordinary programs succeed while one of four nodes is down."""

import asyncio

import sim
from bench.blocked import blocked_waits_s


def test_an_abandoned_creation_soon_frees_its_key():
    assert max(blocked_waits_s("incr", rounds=2), default=0) <= 45


def test_a_strict_read_of_an_expired_key_is_a_miss():
    async def program(cluster):
        client = await cluster.client()
        await asyncio.sleep(10)
        for number in range(25):
            await client.set(str(number), b"x", ttl=1)
            assert await client.get(str(number)) == b"x"
            await asyncio.sleep(4)
            for key in map(str, range(0, number, 3)):
                assert await client.get(key, strict=True) is None

    sim.check(program, seeds=[0], timeline="at 1 s pause n1; at 6 s heal; at 8 s kill n3; never heal")


def test_reads_succeed_if_a_quorum_returns_two_seconds_before_their_end():
    async def program(cluster):
        async def read(number):
            await asyncio.sleep(3 + number / 100)
            assert await client.get(f"k{number}") == b"v"

        client = await cluster.client()
        await client.set_many({f"k{number}": b"v" for number in range(8)})
        await asyncio.gather(*map(read, range(8)))

    sim.check(program, seeds=[1], round_trip_ms=10, timeline="at 2 s pause n0 n1; at 6 s heal n0; never heal")
