"""A write that depends on a read (`add`, `incr`, `touch`, a loader) never undoes a confirmed write of a plain key."""

import asyncio
import contextlib
import itertools
import time
from types import SimpleNamespace

import pytest

import sim
from quorumcache import OutcomeUnknown, QuorumCacheError, ReadThrough
from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Missed
from quorumcache.core.model import header_slot, slot_of
from quorumcache.driver.exact import conditional
from quorumcache.errors import DeadlineExceeded, QueueFull
from quorumcache.frameworks.django import QuorumCache
from quorumcache.frameworks.entries import Entries
from quorumcache.ops.readiness import blockers
from quorumcache.ops.survey import survey
from quorumcache.storage.sqlite import PROMISES_NAME
from quorumcache.testing import LocalCluster
from sim.programs import injector, simulation
from tests.support.monitoring import until as wait_until

ROUND_TRIP_S = 0.04
#: The first client's write begins here. Its prepare gets through, and its commit is held up for 3 s.
WRITE_S = 6
STALL = [(WRITE_S + 0.03, "cut client 1"), (WRITE_S + 3, "heal client 1")]
DISTANT = [(1, f"slow client 1 -> n{n} by 90 ms") for n in range(4)]


@pytest.fixture(autouse=True)
def usual_skew(monkeypatch):
    """Give simulated clusters the `max_skew` of a real one."""
    monkeypatch.setattr(simulation, "QUICK_SKEW_US", 1_000_000)


def run(program, events=(), round_trip_s=ROUND_TRIP_S, **options):
    timeline = "; ".join(f"at {at_s:g} s {what}" for at_s, what in [*sorted(events), (40, "heal")])
    return sim.check(program, [0], timeline=timeline, round_trip_ms=1000 * round_trip_s, time_s_max=200, **options)[0]


def clock():
    """Return a function that sleeps until a time of the timeline."""
    began_s = time.monotonic()
    return lambda at_s: asyncio.sleep(max(0, began_s + at_s - time.monotonic()))


async def backend():
    cache = QuorumCache("", {"TIMEOUT": None})
    await cache.aget("connect")
    return cache


async def stored_name(client, key):
    """Return the key under which a backend keeps `key`."""
    return next(name for name in [each async for each in client.keys("")] if name.endswith(key))


async def seconds_of(call):
    began_s = time.monotonic()
    await call
    return time.monotonic() - began_s


async def timed(call):
    began_s = time.monotonic()
    return await call, time.monotonic() - began_s


async def is_confirmed(call):
    with contextlib.suppress(OutcomeUnknown):
        await call
        return True
    return False


async def fill(client):
    """Keep a cache of half a MiB full."""
    for number in itertools.count():
        with contextlib.suppress(QuorumCacheError):
            await client.set(f"page {number}", bytes(25_000))
        await asyncio.sleep(0.15)


class Counted:
    """A loader that counts its runs."""

    runs = 0

    async def load(self):
        self.runs += 1
        return b"loaded"

    async def ask(self, client, key, count):
        for _ in range(count):
            await client.get_or_set(key, self.load, ttl=600)
            await asyncio.sleep(0.3)
        return self.runs


# --- confirmed writes stay ---


@pytest.mark.parametrize("call", ["loader", "add", "get_or_set"])
def test_a_slow_set_is_not_replaced(call):
    async def program(cluster):
        until, slow, quick, cache = clock(), await cluster.client(), await cluster.client(), await backend()
        await cache.aset("price", "new")
        name = await stored_name(slow, "price")
        new = await slow.get(name)
        await cache.adelete("price")
        await until(WRITE_S)
        writing = asyncio.create_task(slow.set(name, new))
        await until(WRITE_S + 2)
        if call == "loader":
            await quick.get_or_set(name, lambda: asyncio.sleep(0, b"old"), ttl=600)
        else:
            await getattr(cache, f"a{call}")("price", "old")
        await writing
        return await slow.get(name) == new

    assert run(program, STALL)


@pytest.mark.parametrize("call", ["Client.touch", "touch", "incr"])
def test_a_slow_logout_stays_while_nodes_restart_in_turn(call):
    async def program(cluster):
        until, slow, quick, cache = clock(), await cluster.client(), await cluster.client(), await backend()
        await cache.aset("session", 1)
        name = await stored_name(quick, "session")
        await until(WRITE_S)
        logout = asyncio.create_task(slow.delete(name))
        await until(WRITE_S + 0.2)
        await quick.set("another key", b"1")
        await until(WRITE_S + 2.3)
        with contextlib.suppress(ValueError):  # `incr` has found no key.
            await (quick.touch(name, 600) if call == "Client.touch" else getattr(cache, f"a{call}")("session", 600))
        await logout
        return await cache.aget("session")

    restarts = [(0.4, "kill n0"), (0.5, "heal n0"), (2.2, "kill n1"), (2.9, "heal n1")]
    assert run(program, STALL + [(WRITE_S + at_s, what) for at_s, what in restarts]) is None


def test_touch_of_a_client_loses_no_increment_of_a_backend():
    async def program(cluster):
        client, cache = await cluster.client(), await backend()
        await cache.aset("views", 0)
        name = await stored_name(client, "views")

        async def keep_alive():
            while await client.touch(name, 600):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

        touching = asyncio.create_task(keep_alive())
        for _ in range(10):
            await cache.aincr("views")
        touching.cancel()
        return await cache.aget("views")

    assert run(program) == 10


def test_one_worker_adds_and_one_deletes():
    async def worker(until):
        cache = await backend()
        await until(2)
        added = await cache.aadd("lock", 0)
        await until(8)
        return added, await cache.adelete("lock")

    async def program(cluster):
        until = clock()
        return await asyncio.gather(*(sim.process(worker, until) for _ in range(4)))

    assert list(map(sum, zip(*run(program, jitter_ms=5), strict=True))) == [1, 1]


@pytest.mark.parametrize("by", ["client", "backend"])
def test_a_busy_counter_does_not_swallow_a_distant_delete(by):
    """Each attempt of the delete arrives after further increments, and none of them may overtake it."""

    async def count(until):
        cache = await backend()
        await until(2)
        with contextlib.suppress(ValueError):  # The key is gone.
            while await cache.aincr("hits") < 60:
                pass

    async def program(cluster):
        until = clock()
        far = await (cluster.client() if by == "client" else backend())
        cache = await backend()
        await cache.aset("hits", 0)
        name = await stored_name(far, "hits") if by == "client" else "hits"
        counting = asyncio.ensure_future(sim.process(count, until))
        await until(2.1)
        await (far.delete if by == "client" else far.adelete)(name)
        await counting
        return await cache.aget("hits")

    assert run(program, DISTANT, 0.004) is None


def test_a_loop_of_touch_does_not_swallow_a_large_set():
    async def program(cluster):
        until, far, near = clock(), await cluster.client(), await cluster.client()
        await near.set("report", b"old")

        async def keep_alive():
            while await near.touch("report", 600) and len(await near.get("report")) < 10:
                pass

        await until(2)
        touching = asyncio.create_task(keep_alive())
        await far.set("report", bytes(1_100_000))
        await asyncio.sleep(0.2)
        touching.cancel()
        return len(await near.get("report"))

    assert run(program, round_trip_s=0.01) == 1_100_000


def test_add_does_not_share_the_success_of_a_later_set():
    """The `add` waits in its client's queue behind one write, and a second one replaces it there."""

    async def program(cluster):
        cache = await backend()
        first = asyncio.create_task(cache.aset("flag", "first"))
        await asyncio.sleep(0.005)
        adding = asyncio.create_task(cache.aadd("flag", "added"))
        await asyncio.sleep(0.005)
        await asyncio.gather(first, cache.aset("flag", "second"))
        return await adding, await cache.aget("flag")

    assert run(program) == (False, "second")


@pytest.mark.parametrize("rival", ["touch", "add"])
def test_a_slow_large_value_is_not_confirmed_after_it_was_replaced(rival):
    """The announcement of the root takes 4 s, and so does its commit."""

    async def program(cluster):
        until, slow, cache = clock(), await cluster.client(), await backend()
        world = injector.INJECTOR.get()._simulation
        new, name, prepares = cache.serializer.dumps("x" * 1_100_000), "django::1:report", []
        if rival == "touch":
            await cache.aset("report", "old")
        await until(2)
        roots = []

        def on_request(sender, request):
            if sender == "client 1" and isinstance(request, m.Prepare) and request.headers[0] not in prepares:
                prepares.append(request.headers[0])
                slots = [header_slot(header) for header in prepares]
                is_root = slots[-1] == slot_of(b"default", name.encode())
                if is_root or slots[1:][-1:] == slots[:1]:
                    for after_s, step in [(0.01, world.network.cut_off.add), (4.01, world.network.mend)]:
                        world.world.at(world.world.now_us + round(after_s * 1e6), lambda do, _: do(sender), step, None)
                roots.extend([request] * is_root)

        world.on_request = on_request
        writing = asyncio.create_task(is_confirmed(slow.set(name, new)))
        while not (roots or writing.done()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await asyncio.sleep(3.3)
        await (cache.atouch("report", 600) if rival == "touch" else cache.aadd("report", "old"))
        return await writing, (await cache.aget("report"))[:3]

    assert run(program) != (True, "old")


@pytest.mark.parametrize("lag_trips", [0.5, 1, 1.5, 2])
def test_a_delete_that_returns_false_removes_no_added_value(lag_trips):
    async def add(until):
        cache = await backend()
        await until(2 + (lag_trips - 1) * ROUND_TRIP_S)
        return await cache.aadd("lock", 1)

    async def program(cluster):
        until, cache = clock(), await backend()
        adding = asyncio.ensure_future(sim.process(add, until))
        await until(2)
        return await cache.adelete("lock"), await adding, await cache.aget("lock")

    assert run(program) in ((True, True, None), (False, True, 1))


async def test_a_loader_that_ran_after_an_uncertain_miss_does_not_reset_a_counter(monkeypatch):
    async with LocalCluster(tls=False, op_time=1) as cluster:
        client = await cluster.client()
        await client.set("n", b"0")
        await asyncio.sleep(4)  # Nodes take only an old entry for a leftover.
        entries, engine = Entries(SimpleNamespace(_twin=client), None), client._engine
        with monkeypatch.context() as patch:
            patch.setattr(engine._core, "read", lambda slot, token, **_: engine._core.done.append((token, Missed(1))))
            assert await entries.aget_or_set(b"n", lambda: b"loaded", 600) == b"loaded"
            await wait_until(lambda: not engine.loads)
        assert await client.get("n") == b"0"


# --- waits ---


@pytest.mark.parametrize("fault", [None, "let n2 lie refuses-everything"])
def test_rivals_take_turns(fault):
    async def worker(until):
        cache = await backend()
        await until(3)
        return [await seconds_of(cache.aincr("n")) for _ in range(3)]

    async def program(cluster):
        until, cache = clock(), await backend()
        await cache.aset("n", 0)
        waits = await asyncio.gather(*(sim.process(worker, until) for _ in range(8)))
        return await cache.aget("n"), max(map(max, waits))

    count, longest_s = run(program, [(2, fault)] * bool(fault))
    assert count == 24
    assert longest_s < 8 * 7 * ROUND_TRIP_S


def test_an_add_that_fails_takes_one_round_trip_and_blocks_nothing():
    async def program(cluster):
        cache = await backend()
        await cache.aset("n", 1)
        return await seconds_of(cache.aadd("n", 5)), await seconds_of(cache.aincr("n")), await cache.aget("n")

    add_s, incr_s, count = run(program)
    assert (add_s < 1.5 * ROUND_TRIP_S, incr_s < 1, count) == (True, True, 2)


def test_a_dead_writer_delays_no_set_or_delete_and_its_key_recovers():
    async def program(cluster):
        until, dying, cache = clock(), await cluster.client(), await backend()
        await cache.aset_many(dict.fromkeys("abc", 1))
        names = [await stored_name(dying, key) for key in "abc"]
        await until(WRITE_S)
        calls = asyncio.gather(*(dying.set(name, b"lost") for name in names), return_exceptions=True)
        await until(WRITE_S + 0.5)
        waits = [await seconds_of(call) for call in (cache.aset("a", 2), cache.adelete("b"), cache.aincr("c"))]
        await calls
        return waits

    set_s, delete_s, incr_s = run(program, STALL[:1])
    assert (set_s < 0.5, delete_s < 0.5, incr_s < 7) == (True, True, True)


def test_a_distant_delete_gets_past_constant_sets():
    async def program(cluster):
        until, cache, near = clock(), await backend(), await cluster.client()

        async def keep_setting():
            while True:
                await near.set("django::1:n", cache.serializer.dumps(1))

        await until(2)
        setting = asyncio.create_task(keep_setting())
        await until(2.2)
        result = await timed(cache.adelete("n"))
        setting.cancel()
        return result

    is_deleted, took_s = run(program, [(1, "slow client 1 by 100 ms")], 0.04)
    assert (is_deleted, took_s < 2) == (True, True)


def test_a_counter_that_has_changed_since_a_crash_does_not_wait():
    async def program(cluster):
        until, cache = clock(), await backend()
        await until(3.8)
        await cache.aset("n", 0)
        await until(6)
        await cache.aincr("n")
        await until(7.2)
        return await timed(cache.aincr("n"))

    count, took_s = run(program, [(4, "kill n0"), (4.2, "heal n0"), (7, "kill n1")])
    assert (count, took_s < 1) == (2, True)


def test_a_distant_incr_gets_its_turn_beside_a_near_one():
    async def count(until):
        cache = await backend()
        await until(2)
        for _ in range(150):
            if await cache.aincr("n") > 1000:
                return True
        return False

    async def program(cluster):
        until, far = clock(), await backend()
        await far.aset("n", 0)
        counting = asyncio.ensure_future(sim.process(count, until))
        await until(2.1)
        await far.aincr("n", 1000)
        return await counting

    assert run(program, DISTANT, 0.004)


async def test_the_wait_for_a_key_is_bounded_in_callers_and_time(monkeypatch):
    monkeypatch.setattr(conditional, "QUEUED_CALLERS_MAX", 2)
    monkeypatch.setattr(conditional, "_store", lambda *_, **__: asyncio.sleep(0.1, False))  # Rivals always win.
    async with LocalCluster(f=0, tls=False) as cluster:
        client = (await cluster.client()).namespace(timeout=1)
        await client.set("k", b"1")
        errors = await asyncio.gather(*(client.touch("k", 60) for _ in range(3)), return_exceptions=True)
        assert list(map(type, errors)) == [DeadlineExceeded, DeadlineExceeded, QueueFull]
        assert not client._engine.changing_counts


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_only_a_crash_makes_changes_and_readiness_wait(has_crashed):
    async with LocalCluster(tls=False, storage="sqlite") as cluster:
        client = await cluster.client()
        await client.set("a", b"1")
        await client.set("later", b"1")
        await cluster.kill(0)
        if has_crashed:
            (cluster.data_directory(0) / PROMISES_NAME).unlink()
        await cluster.restart(0)
        await client.get("a")
        reports = await survey(cluster.configuration, timeout_s=30)
        assert any("conditional writes" in each for each in reports[0].status["not_ready"]) == has_crashed
        assert not has_crashed or "n0" in blockers(cluster.configuration, reports)
        await cluster.kill(1)
        is_touched, took_s = await timed(client.touch("a", 600))
    assert (is_touched, took_s > 3) == (True, has_crashed)


# --- loaders store their results ---


def test_loaders_that_end_together_store_a_value():
    async def program(cluster):
        clients = [await cluster.client() for _ in range(6)]
        for key in "abcd":
            await asyncio.gather(*(each.get_or_set(key, lambda: asyncio.sleep(0.1, b"1"), ttl=600) for each in clients))
        await asyncio.sleep(2)
        return [await clients[0].get(key) for key in "abcd"]

    assert run(program, jitter_ms=5) == [b"1"] * 4


def test_loaders_store_in_a_full_cache_while_a_node_is_down():
    async def program(cluster):
        client, stored = await cluster.client(), []
        for number in range(100):
            await asyncio.gather(client.set(f"page{number}", bytes(20_000)), client.delete(f"gone{number}"))
            if number >= 90:
                await client.get_or_set(f"key{number}", lambda: asyncio.sleep(0.3, b"1"), ttl=600)
                await asyncio.sleep(5 * ROUND_TRIP_S)
                stored.append(await client.get(f"key{number}"))
        return stored

    assert run(program, [(1, "kill n3")], memory_mib=1) == [b"1"] * 10


def test_a_loader_stores_soon_after_an_empty_start_while_a_node_is_down():
    async def program(cluster):
        until, client = clock(), await cluster.client()
        await until(9)
        await client.get_or_set("key", lambda: asyncio.sleep(0, b"1"), ttl=600)
        await until(20)
        return await client.get("key")

    assert run(program, [(2, "kill n3"), (5, "wipe n0"), (5.1, "heal n0"), (12, "heal n3")]) == b"1"


def test_a_loader_stores_soon_after_a_deletion_in_a_full_cache():
    async def program(cluster):
        until, client, other = clock(), await cluster.client(), await cluster.client()
        filling = asyncio.create_task(fill(other))
        await until(7)
        await other.delete("price")
        await until(9.7)
        runs = await Counted().ask(client, "price", 8)
        filling.cancel()
        return runs

    assert run(program, round_trip_s=0.01, memory_mib=0.5) == 1


def test_deletions_of_other_keys_stop_no_loader_of_a_single_node():
    async def program(cluster):
        until, client = clock(), await cluster.client()
        await client.delete_many([f"gone {number}" for number in range(300)])
        await until(2.7)
        return await Counted().ask(client, "price", 8)

    assert run(program, f=0, nodes=1) == 1


def test_a_dead_delete_stops_no_later_loader():
    async def program(cluster):
        until, dying, client = clock(), await cluster.client(), await cluster.client()
        await until(4)
        deleting = asyncio.create_task(is_confirmed(dying.delete("price")))
        await until(5.5)
        return await Counted().ask(client, "price", 8), await deleting

    assert run(program, [(4.03, "cut client 1")]) == (1, False)


def test_a_cut_off_caller_gets_no_result_whose_loader_had_ended():
    async def program(cluster):
        until, client, results = clock(), await cluster.client(), iter([b"first", b"second"])

        async def load():
            await asyncio.sleep(0.2)
            return next(results)

        await until(WRITE_S - 0.1)  # The read is answered, and the result is still being stored for the second call.
        return [await client.get_or_set("k", load) for _ in range(2)]

    assert run(program, [(WRITE_S, "cut client 1")]) == [b"first", b"second"]


def test_a_cut_off_reader_gets_no_row_whose_query_had_ended():
    async def program(cluster):
        until, client, rows = clock(), await cluster.client(), iter([b"first", b"second"])

        async def load(key):
            await asyncio.sleep(0.2)
            return next(rows)

        async with ReadThrough(client, load, ttl=60) as table:
            await until(WRITE_S - 0.1)
            return [await table.get("k") for _ in range(2)]

    assert run(program, [(WRITE_S, "cut client 1")]) == [b"first", b"second"]
