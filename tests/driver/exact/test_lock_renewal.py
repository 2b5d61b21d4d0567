"""A lock lasts for as long as `left` has promised, however its renewals and its holder's extensions meet."""

import asyncio

import pytest

import sim
from quorumcache import LockLost

TTL_S = 3


def play(program):
    async def main(cluster):
        await program(*[await cluster.client(namespace="exact") for _ in range(2)])

    sim.check(main, seeds=[0], faults=0)


def test_a_renewal_does_not_shorten_an_extended_lock() -> None:
    async def program(client, other):
        async with client.lock("job", TTL_S, renew=True) as lock:
            await lock.extend(60)
            await asyncio.sleep(30)
            assert min(lock.left, await other.ttl("job")) > 25
            await asyncio.sleep(60)
            assert 0 < lock.left < TTL_S

    play(program)


@pytest.mark.parametrize("early_ms", [-0.3, 0.1, 0.5])
def test_a_renewal_does_not_undo_an_extension_that_it_meets(early_ms: float) -> None:
    async def program(client, other):
        async with client.lock("job", TTL_S, renew=True) as lock:
            await asyncio.sleep(lock.left / 3 - early_ms / 1000)
            await lock.extend(60)
            await asyncio.sleep(0.1)
            assert min(lock.left, await other.ttl("job")) > 55

    play(program)


def test_a_renewal_notices_that_an_extended_lock_was_deleted() -> None:
    async def program(client, other):
        lock = client.lock("job", TTL_S, renew=True)
        await lock.acquire()
        await lock.extend(60)
        await other.delete("job")
        assert await lock.wait_lost(TTL_S)

    play(program)


@pytest.mark.parametrize("shorter_s", [None, TTL_S / 4])
def test_renewals_go_on_if_the_holder_takes_back_an_extension(shorter_s: float | None) -> None:
    async def program(client, other):
        async with client.lock("job", TTL_S, renew=True) as lock:
            await lock.extend(600)
            await lock.extend(shorter_s)
            await asyncio.sleep(10)
            assert min(lock.left, await other.ttl("job")) > 0

    play(program)


def test_a_confirmed_extension_promises_no_more_than_a_shorter_one_that_follows() -> None:
    async def program(client, _other):
        lock = client.lock("job", TTL_S)
        await lock.acquire()
        longer = asyncio.create_task(lock.extend(60))
        await asyncio.sleep(0.0002)
        shorter = asyncio.create_task(lock.extend(TTL_S))
        await longer
        assert 0 < lock.left < TTL_S
        await shorter
        await asyncio.sleep(TTL_S + 1)
        with pytest.raises(LockLost):
            await lock.extend()

    play(program)
