"""Reads, watches and histories name the writer of a value, and never another one."""

import asyncio

import pytest

import sim
from quorumcache import Client, Misuse
from quorumcache.core.client.outcome import Missed
from quorumcache.driver.namespace.operations import Operations
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent
from tests.support.two_writers import WRITERS, result_of

each_verify = pytest.mark.parametrize("verify", [False, True])


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_read_names_its_writer_in_one_round_trip(namespace):
    async def program(cluster):
        ada, bob = [await cluster.client(name, namespace=namespace) for name in WRITERS]
        assert await ada.get("k", with_writer=True) is None
        assert await ada.get("k", 7, with_writer=True) == 7
        await bob.set("k", b"blue")
        await asyncio.sleep(1)
        began_us = ada.time_us
        found = await ada.get("k", with_writer=True)
        assert ada.time_us - began_us < 15_000
        assert found == (b"blue", "bob", (await ada.explain("k")).time_us)
        await bob.set("large", bytes(2 << 20))
        assert (await ada.get("large", with_writer=True))[:2] == (bytes(2 << 20), "bob")

    result_of(program, round_trip_ms=10)


def test_a_deferred_write_has_its_true_writer_and_time():
    with LocalCluster(writers=WRITERS, tls=False) as cluster:
        bob = cluster.sync_client("bob")
        with bob.scope(defer_writes=True):
            bob.set("k", b"1")
            found = bob.get("k", with_writer=True)
        assert found == bob.get("k", with_writer=True)
        assert found.writer == "bob"
        with pytest.raises(Misuse, match="either"):
            bob.get("k", with_writer=True, with_proof=True)


async def test_a_read_names_its_writer_behind_an_agent():
    async with LocalCluster(writers=["default", "bob"], tls=False) as cluster:
        agent = await LocalAgent(cluster).start()
        await (await cluster.client("bob")).set("k", b"1")
        async with Client(agent=agent.path) as worker:
            assert (await worker.get("k", with_writer=True)).writer == "bob"


def test_the_table_of_a_run_names_writers():
    async def program(cluster):
        ada, bob = [await cluster.client(name) for name in WRITERS]
        await ada.get("k")
        await bob.set("k", b"1")
        await ada.get("k")

    assert list(sim.run(program=program, writers=WRITERS, faults=0).ops.writer_name) == ["", "bob", "bob"]


async def events_in(watch):
    events = []
    while (event := await watch.next(timeout=7)) is not None:
        events.append(event)
    return events


@each_verify
@pytest.mark.parametrize("namespace", ["default", "exact", "maps"])
def test_the_value_writer_and_expiry_of_an_event_belong_to_one_write(namespace, verify):
    async def program(cluster):
        clients = [await cluster.client(name, namespace=namespace, verify=verify) for name in WRITERS]
        ada, bob = [each.map_("m") if namespace == "maps" else each for each in clients]
        async with clients[0].watch(values=True, interval=0.02) as watch:
            watching = asyncio.create_task(events_in(watch))
            for turn in range(12):
                await ada.set("k", b"ada")
                if turn % 2:
                    await (ada.remove("k") if namespace == "maps" else ada.delete("k"))
                await bob.set("k", b"bob", ttl=600)
                await asyncio.sleep(turn / 200)
            return [each for each in await watching if "k" in (each.key, each.field)]

    events = result_of(program)
    shown = {(x.value, x.writer_name, x.expires_at_us > 0, x.deleted) for x in events if x.value}
    assert shown <= {(b"ada", "ada", False, False), (b"bob", "bob", True, False)}
    assert events[-1].value == b"bob"
    times_us = [each.time_us for each in events if each.time_us]
    assert times_us == sorted(times_us)


@pytest.mark.parametrize(("kind", "item"), [("counter", 1), ("set_", "tea")])
def test_a_verified_watch_reports_a_write_to_a_key_that_has_expired_since(kind, item):
    async def program(cluster):
        handle = getattr(await cluster.client(verify=True), kind)("k", ttl=2)
        await handle.add(item)
        async with handle.watch(values=True) as watch:
            await handle.add(item * 2)
            await asyncio.sleep(3)
            return [(each.key, each.deleted, each.writer) for each in await events_in(watch)]

    assert result_of(program) == [("k", True, None)]


def test_a_verified_watch_takes_no_uncertain_miss_for_the_end_of_a_key(monkeypatch):
    async def missed(self, slots):
        return [Missed(0) for _ in slots]

    async def program(cluster):
        counter = (await cluster.client(verify=True)).counter("k")
        await counter.add()
        async with counter.watch(values=True) as watch:
            await counter.add()
            event = asyncio.ensure_future(anext(watch))
            with monkeypatch.context() as patch:
                patch.setattr(Operations, "read_values", missed)
                await asyncio.sleep(7)
            await counter.add()
            return (await event).value

    assert result_of(program) == 3


async def writers_in(watch):
    return [event.writer_name for event in await events_in(watch)]


def test_watch_reports_an_add_to_a_counter_that_has_expired_since():
    async def program(cluster):
        cache = await cluster.client()
        await (counter := cache.counter("k", ttl=2)).add()
        async with counter.watch(values=True) as watch:
            await counter.add()
            await asyncio.sleep(3)
            assert await writers_in(watch) == ["ada"]

    result_of(program)


def test_watch_names_who_deleted_a_map():
    async def program(cluster):
        cache = await cluster.client()
        await (names := cache.map_("k")).set("a", b"1")
        async with names.watch(values=True) as watch:
            await names.set("b", b"2")
            await names.delete()
            assert set(await writers_in(watch)) == {"ada"}

    result_of(program)


@each_verify
def test_watch_does_not_name_the_creator_for_a_sibling_of_another_writer(verify):
    async def program(cluster):
        ada, bob = await cluster.client("ada", verify=verify), await cluster.client("bob")
        await ada.siblings("k").write(b"0")
        await asyncio.sleep(1)
        async with ada.siblings("k").watch(values=True) as watch:
            for _ in range(2):
                await bob.siblings("k", merge=max).update(lambda value: value + b"1")
            assert set(await writers_in(watch)) == {"bob"}

    result_of(program)
