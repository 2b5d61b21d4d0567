"""The limit of a client's uplink holds back only the writes whose values do not fit (§14b, rules 14 and 15)."""

import asyncio
import os
from contextlib import suppress
from types import SimpleNamespace

import sim
from quorumcache import Client, OutcomeUnknown, Unavailable
from quorumcache.driver.flow.uplink import Uplink
from sim.machines.process import current
from sim.product.world.agents import SimulatedAgent
from tests.support.slow_links import Wire, far_client

PAGE = bytes(60_000)
HANG_S = 5


def beside_hung_group(program):
    """Run `program(cluster)` on eight nodes, of which two hang from `HANG_S` on."""
    timeline = f"at {HANG_S} s pause n0 n1; never heal"
    sim.check(program, [0], timeline=timeline, nodes=8, shards=16, round_trip_ms=10)


async def _keys_at_hang(client):
    """Wait for the hang. Return a key whose group loses its quorum, and one whose group keeps it."""
    await asyncio.sleep(HANG_S - 0.015 - asyncio.get_running_loop().time())  # A value is on its way when they hang.
    groups = {str(key): client.configuration.group_of(client._operations.slot(str(key))) for key in range(99)}
    by_fate = {{0, 1} <= set(group.members): key for key, group in groups.items()}
    return by_fate[True], by_fate[False]


async def _publish(client, key, count=1):
    for _ in range(count):
        with suppress(Unavailable, OutcomeUnknown):
            await client.set(key, PAGE)


async def _begun(work):
    task = asyncio.create_task(work)
    await asyncio.sleep(0.01)
    return task


def _agent_in_this_process(cluster):
    process = current()
    own = SimpleNamespace(on_death=[], is_dead=False, create_task=process.create_task, call_soon=process.call_soon)
    stage = SimpleNamespace(director=SimpleNamespace(call_later=lambda *_: None))
    host = SimpleNamespace(signed=cluster.signed, adopt=lambda client: client, stage=stage)
    return SimulatedAgent(host, lambda: own, "writer default")


def test_only_the_largest_value_may_exceed_the_limit():
    uplink = Uplink()
    uplink.add("page", 60_000)
    assert uplink.is_full()
    assert not uplink.fits_beside_largest(60_000)
    assert uplink.fits_beside_largest(3000)
    uplink.add("rows", 3000)
    assert not uplink.fits_beside_largest(1000)
    assert uplink.fits_beside_largest(100)


async def test_writes_that_would_miss_op_time_behind_a_large_value_wait_for_it():
    """The large value takes 4 s of the 5 s, and the rows take 1.5 s."""
    rows = {f"row {number}": os.urandom(4000) for number in range(11)}
    async with far_client([Wire(1)] * 4) as client:
        large = await _begun(client.set("large", os.urandom(120_000)))
        await asyncio.gather(large, *(client.set(key, row) for key, row in rows.items()))
        assert await client.get_many(rows) == rows


def test_reads_small_writes_and_locks_do_not_wait_for_a_write_to_a_hung_group():
    async def program(cluster):
        client = await cluster.client()
        exact = client.namespace("exact")
        _, lock_key = await _keys_at_hang(exact)
        hung, healthy = await _keys_at_hang(client)
        publishing = await _begun(_publish(client, hung))
        async with asyncio.timeout(0.5), exact.lock(lock_key, 5):
            await client.set(healthy, bytes(1000))
            assert await client.namespace(call_timeout=1).get(healthy) == bytes(1000)
            assert await client.get_many([healthy]) == {healthy: bytes(1000)}
        await publishing

    beside_hung_group(program)


def test_reads_pass_a_waiting_write_and_later_writes_do_not():
    async def program(cluster):
        client = await cluster.client()
        hung, healthy = await _keys_at_hang(client)
        calls = [_publish(client, hung), client.set(healthy, PAGE), client.set(healthy, b"last")]
        writes = [await _begun(call) for call in calls]
        async with asyncio.timeout(0.5):
            assert await client.get_many([healthy]) == {}
        await asyncio.gather(*writes)
        assert await client.get(healthy) == b"last"

    beside_hung_group(program)


def test_a_worker_passes_the_waiting_writes_of_another():
    async def program(cluster):
        agent = _agent_in_this_process(cluster)
        await asyncio.sleep(1)
        async with (
            agent.client,
            await Client.connect(agent=agent) as writer,
            await Client.connect(agent=agent) as other,
        ):
            hung, healthy = await _keys_at_hang(writer)
            publishing = [await _begun(_publish(writer, hung)) for _ in range(2)]
            async with asyncio.timeout(0.5):
                await other.set(healthy, b"1")
                assert await other.get(healthy) == await writer.get(healthy) == b"1"
            await asyncio.gather(*publishing)

    beside_hung_group(program)


def test_the_limit_ends_while_a_program_keeps_writing_to_a_hung_group():
    async def program(cluster):
        client = await cluster.client()
        hung, healthy = await _keys_at_hang(client)
        publishing = await _begun(_publish(client, hung, count=3))
        await asyncio.sleep(4)
        for _ in range(4):
            async with asyncio.timeout(0.5):
                await client.set(healthy, PAGE)
            await asyncio.sleep(1)
        await publishing

    beside_hung_group(program)
