"""Repair fetches each byte about once, and then rests. Reads fit a slow link. The time limits are the real ones."""

import asyncio
import random
import time

import pytest
from msgspec.structs import replace

import sim
from quorumcache import Unavailable
from quorumcache.core import messages as m
from quorumcache.core.node.handlers import reports
from quorumcache.core.node.state import NodeLimits
from sim.base.self_check import SelfCheck
from sim.machines.network import _SharedLink
from sim.programs.injector import INJECTOR

pytestmark = [pytest.mark.thorough, pytest.mark.filterwarnings("ignore:.*never told the lie")]

#: NODE has to catch up, FAULTY may be dead or lie, and HEALTHY has all keys.
NODE, FAULTY, HEALTHY = "n3", "n0", "n1"


@pytest.fixture(autouse=True)
def _without_self_checks(monkeypatch):
    monkeypatch.setattr(SelfCheck, "is_on", False)  # They would take most of the time.


def run(program, **settings):
    usual = {"faults": 0, "liars": 0, "shards": 4, "round_trip_ms": 30, "events_max": 1e8}
    return sim.check(program, seeds=[0], **usual | settings)[0]


def world():
    return INJECTOR.get()._simulation


def slots_of(name):
    return world().nodes[name].node.slots


async def wait(seconds, until=lambda: False):
    """Sleep, and keep the upkeep of the nodes at its real pace. Return the virtual seconds that have passed."""
    began_s = time.monotonic()
    while time.monotonic() < began_s + seconds and not until():
        world().idleness.end()
        await asyncio.sleep(0.5)
    return time.monotonic() - began_s


def received_bytes(name=NODE):
    return world().network.received_bytes[name]


async def bytes_in_a_minute():
    before = received_bytes()
    await wait(60)
    return received_bytes() - before


def values(count, size_bytes):
    return {f"k{number}": random.Random(number).randbytes(size_bytes) for number in range(count)}


def has(slot):
    return slots_of(NODE).digest_at(slot) == slots_of(HEALTHY).digest_at(slot)


def is_complete():
    return world().nodes[NODE].is_recovered and slots_of(NODE).current.keys() == slots_of(HEALTHY).current.keys()


def stop(name=NODE):
    world().nodes[name].process.kill()


def start(*, mbit=0, is_empty=False, memory_mib=0):
    machine = world()._machines[NODE]
    if is_empty:
        machine.wipe()
    if memory_mib:
        machine.limits = NodeLimits.within(memory_mib << 20)
    if mbit:
        world().network.limit_bandwidth(NODE, mbit)
    world().start(NODE)


def catch_up(write, *, mbit=0, is_empty=False, memory_mib=0, **settings):
    """Let NODE miss `write`. Return the seconds until it has all keys, and the bytes until it rests."""

    async def program(cluster):
        stop()
        await write(await cluster.client())
        await wait(8)
        start(mbit=mbit, is_empty=is_empty, memory_mib=memory_mib)
        before = received_bytes()
        took_s = await wait(240, is_complete)
        assert is_complete()
        await wait(20)
        return took_s, received_bytes() - before

    return run(program, **settings)


# --- anti-entropy ---


def test_a_large_map_travels_once_over_a_slow_link():
    took_s, sent_bytes = catch_up(lambda client: client.map_("map").set_many(values(60, 100_000)), mbit=1)
    assert sent_bytes < 1.3 * 6e6
    assert took_s < 1.3 * 48


def test_quick_answers_about_small_maps_do_not_keep_a_large_one_from_a_slow_link():
    """Each round begins with the small maps, which widen the window."""

    async def program(cluster):
        stop()
        client = await cluster.client()
        await client.map_("the large map").set_many(values(150, 100_000))
        await wait(8)
        (slot,) = slots_of(HEALTHY).keys
        client_name = world().loop.name
        world().network.partition(200_000_000, lambda *names: NODE in names and client_name in names)
        for turn in range(10):
            await asyncio.gather(*(client.map_(f"small{number}").set("field", b"%d" % turn) for number in range(60)))
            if turn == 0:
                start(mbit=2)
            await wait(10, lambda: has(slot))
        assert has(slot)

    run(program, shards=1)


def test_many_small_maps_share_a_round_trip():
    async def write(client):
        await asyncio.gather(*(client.map_(f"map{number}").set("field", b"1") for number in range(800)))

    assert catch_up(write, round_trip_ms=100)[0] < 7


def test_the_buckets_of_a_large_set_share_a_round_trip():
    assert catch_up(lambda client: client.set_("set").add(*map(str, range(1000))), round_trip_ms=100)[0] < 4.5


@pytest.mark.parametrize(("buckets", "limit_s"), [([7] * 256, 10), (range(256), 25)], ids=["repeated", "all"])
@pytest.mark.filterwarnings("ignore:`lies` has no effect")  # The program itself lets a node lie.
def test_the_buckets_of_a_liar_do_not_keep_a_node_from_its_other_peers(buckets, limit_s):
    def pads(liar, source, request, reply):
        keys = liar.node.slots.keys
        if f"n{source}" != NODE:
            return reply
        if isinstance(reply, m.ShardSumsReply):
            return replace(reply, sums=b"\1" * len(reply.sums))
        if isinstance(reply, m.ShardListReply):
            return replace(reply, items=[replace(x, digest=b"\1" * 32) for x in reply.items if x.slot in keys])
        if isinstance(reply, m.OutlineReply):
            return replace(reply, entries=[], buckets=b"".join(bytes([number]) + bytes(32) for number in buckets))
        if isinstance(request, m.Fields):
            return replace(reply, entries=[next(iter(keys[request.slot].fields.values())).entry()])
        return reply

    async def program(cluster):
        client = await cluster.client()
        await client.map_("map").set("field", bytes(1_000_000))
        await wait(3)
        stop()
        await client.set("missed", b"1")
        await wait(8)
        world().let_lie(FAULTY, "pads")
        start()
        return await wait(50, is_complete)

    assert run(program, lies=[pads]) < limit_s


@pytest.mark.parametrize("namespace", ["exact", "default"])
def test_a_node_skips_the_keys_that_found_no_room_until_it_has_room(namespace):
    async def program(cluster):
        stop()
        client = await cluster.client(namespace="exact")
        await client.set_many(stored := values(15, 100_000))
        await wait(8)
        start(memory_mib=2)
        await wait(30, is_complete)
        stop()
        await client.namespace(namespace).set("large", bytes(600_000))
        await client.set("small", b"1")
        await wait(8)
        start()
        await wait(30)
        large, small = client.namespace(namespace)._operations.slot("large"), client._operations.slot("small")
        assert (has(large), has(small)) == (False, True)
        assert await bytes_in_a_minute() < 300_000
        await client.delete_many(list(stored)[:8])
        assert await wait(60, lambda: has(large)) < 20

    run(program)


def test_a_node_skips_exact_keys_without_room_below_its_floor():
    async def program(cluster):
        stop()
        client = await cluster.client(namespace="exact")
        await client.set_many(stored := values(26, 100_000))
        await wait(8)
        start(memory_mib=2)
        await wait(20)
        await client.set_many({f"brief{number}": b"" for number in range(16)}, ttl=1)
        await wait(120)
        ours = slots_of(NODE)
        lacked = {slot: entry for slot, entry in slots_of(HEALTHY).current.items() if not has(slot)}
        assert any(entry.time_us <= ours.floor_of(slot) for slot, entry in lacked.items())
        assert await bytes_in_a_minute() < 300_000
        await client.delete_many([key for key in stored if client._operations.slot(key) not in lacked])
        assert await wait(90, lambda: all(map(has, lacked))) <= 11

    run(program)


def test_an_empty_node_fetches_its_exact_keys_soon_after_it_has_got_room():
    async def program(cluster):
        client = await cluster.client(namespace="exact")
        await client.set_many(stored := values(26, 100_000))
        await wait(8)
        stop()
        start(is_empty=True, memory_mib=2)
        await wait(100)
        lacked = [slot for slot in map(client._operations.slot, stored) if not has(slot)]
        assert lacked
        await client.delete_many([key for key in stored if client._operations.slot(key) not in lacked])
        assert await wait(70, lambda: all(map(has, lacked))) <= 11

    run(program)


# --- recovery ---


def empty_beside(fault, *, namespace="default"):
    """Let NODE start empty during `fault`. Return its bytes in the fourth minute, and its seconds after the fault."""

    async def program(cluster):
        await (await cluster.client(namespace=namespace)).set_many(values(20, 100_000))
        await wait(8)
        stop()
        stop(FAULTY) if fault == "dead" else world().let_lie(FAULTY, fault)
        start(is_empty=True)
        await wait(180)
        sent_bytes = await bytes_in_a_minute()
        assert not is_complete()
        world().start(FAULTY) if fault == "dead" else world().let_lie(FAULTY, "honest")
        return sent_bytes, await wait(120, is_complete)

    return run(program)


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_an_empty_node_asks_only_its_dead_peer_and_recovers_when_that_returns(namespace):
    sent_bytes, took_s = empty_beside("dead", namespace=namespace)
    assert sent_bytes < 300_000
    assert took_s < 15


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_an_empty_node_beside_a_liar_asks_once_a_minute(namespace):
    sent_bytes, took_s = empty_beside("forged-value", namespace=namespace)
    assert sent_bytes < 3.5 * 2e6
    assert took_s < 72


def test_an_empty_node_fetches_three_copies_of_exact_values():
    _, sent_bytes = catch_up(lambda client: client.namespace("exact").set_many(values(20, 100_000)), is_empty=True)
    assert sent_bytes < 3.3 * 2e6


def test_an_earlier_peer_that_reports_exact_keys_does_not_delay_a_recovery(monkeypatch):
    """The exact keys of one shard exceed the room of a report, which is an eighth of the memory."""
    page_of = reports.page_of

    def with_exact_keys(slots, shard, after, count_max, bytes_max, since_us=0, known=b""):
        return page_of(slots, shard, after, count_max, bytes_max, since_us or int(slots is slots_of(FAULTY)), known)

    async def program(cluster):
        await (await cluster.client(namespace="exact")).set_many(values(240, 100_000))
        await wait(8)
        stop()
        start(is_empty=True, memory_mib=32)
        return await wait(60, lambda: not slots_of(NODE).recovering)

    monkeypatch.setattr(reports, "page_of", with_exact_keys)
    assert run(program) < 15


# --- reads ---


def behind_slow_download(stored, call, *, mbit, namespace="default", **options):
    """Let a new client make `call`. Return its result or `Unavailable`, its seconds, and the copies of `stored`."""

    async def program(cluster):
        await (await cluster.client(namespace=namespace)).set_many(stored)
        await wait(2)
        client = await cluster.client(namespace=namespace, **options)
        await client.get("absent")
        name = world().loop.name
        world().network._downlinks[name] = _SharedLink(world().world, mbit)
        before, began_s = received_bytes(name), time.monotonic()
        try:
            result = await call(client)
        except Unavailable as error:
            result = error
        took_s = time.monotonic() - began_s
        await wait(1)
        return result, took_s, (received_bytes(name) - before) / sum(map(len, stored.values()))

    return run(program)


def test_get_many_succeeds_if_each_value_fits_the_link():
    stored = values(25, 80_000)
    result, took_s, _ = behind_slow_download(stored, lambda client: client.get_many(stored), mbit=2)
    assert result == stored
    assert took_s < 20


@pytest.mark.parametrize(
    ("stored", "options", "limit_s"),
    [(values(100, 50_000), {"call_timeout": 8}, 8.5), (values(8, 1_000_000), {}, 16)],
    ids=["call_timeout", "no value fits"],
)
def test_get_many_on_a_slow_link_gives_up(stored, options, limit_s):
    result, took_s, _ = behind_slow_download(stored, lambda client: client.get_many(stored), mbit=1, **options)
    assert isinstance(result, Unavailable)
    assert took_s < limit_s


def test_the_first_overwrite_of_an_exact_value_reads_two_copies_at_most():
    async def overwrite(client):
        await client.set("k0", b"1")
        return await client.get("k0")

    result, _, copies = behind_slow_download(values(1, 200_000), overwrite, mbit=2, namespace="exact")
    assert result == b"1"
    assert copies < 2.2
