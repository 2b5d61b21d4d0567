"""`sim.check` runs blocking code and web frameworks, and kills processes."""

import asyncio
import contextlib
import threading
import time
import uuid
from functools import partial

import flask
import flask_caching
import pytest

import sim
from quorumcache import OutcomeUnknown, SyncClient, Unavailable
from quorumcache.frameworks import clients
from quorumcache.testing import LocalCluster

EXACT = {"namespace": "exact", "serializer": "json"}
NO_FAULTS = "at 0 s end"


def once(program, timeline=NO_FAULTS):
    return sim.check(program, [0], timeline=timeline)[0]


def insist(call):
    while True:
        with contextlib.suppress(OutcomeUnknown, Unavailable):
            return call()
        time.sleep(0.5)


def count_blindly(cache, event):
    insist(lambda: cache.incr("used"))


def count_with_receipt(cache, event):
    def count(transaction):
        if transaction.get(event) is None:
            transaction.set("used", transaction.get("used", 0) + 1)
            transaction.set(event, True)

    insist(lambda: cache.transact(count))


def claim_then_count(cache, event):
    """This is right unless the process dies between its two steps."""
    me = uuid.uuid4().hex
    if insist(lambda: cache.update(f"claim:{event}", lambda owner: owner or me)) == me:
        count_with_receipt(cache, event)


def meter(cluster, record):
    cache = cluster.sync_client(**EXACT)
    for event in "ab":
        record(cache, event)
    with sim.calm():
        assert cache.get("used") == 2, "the bill is wrong"
    return time.time()


def supervised(record):
    return lambda cluster: sim.process(meter, cluster, record)


def test_a_bug_in_blocking_code_is_found_with_its_line() -> None:
    with pytest.raises(AssertionError, match=r"(?s)of client 1 \(test_check_blocking.py:.*the bill is wrong"):
        sim.check(partial(meter, record=count_blindly))


def test_only_a_kill_shows_the_bug_between_two_steps() -> None:
    sim.check(partial(meter, record=claim_then_count), range(3))
    with pytest.raises(AssertionError, match=r"(?s)client 1 is killed with its process.*the bill is wrong") as raised:
        sim.check(supervised(claim_then_count))
    assert "differently" not in str(raised.value)


@pytest.mark.parametrize("count", [3, pytest.param(100, marks=pytest.mark.slow)])
def test_correct_blocking_code_survives_kills_repeats_and_leaves_no_thread(count: int) -> None:
    threads = threading.enumerate()
    first, second = (sim.check(supervised(count_with_receipt), range(count)) for _ in range(2))
    assert first == second
    assert threading.enumerate() == threads


def test_the_same_functions_run_with_a_local_cluster() -> None:
    with LocalCluster(tls=False) as cluster:
        assert asyncio.run(sim.process(meter, cluster, count_with_receipt))


def test_threads_share_a_loader_and_take_turns_at_a_lock() -> None:
    async def program(cluster):
        cache, events = await asyncio.to_thread(cluster.sync_client), []

        def load():
            time.sleep(1)
            events.append("load")
            return cache.get("other", b"loaded")

        def request():
            assert cache.get_or_set("page", load, ttl=60) == b"loaded"
            with cache.namespace("exact").lock("lock", ttl=30, wait=30):
                events.append("in")
                time.sleep(1)
                events.append("out")

        await asyncio.gather(*(asyncio.to_thread(request) for _ in range(3)))
        return events

    assert once(program) == ["load", *["in", "out"] * 3]


def test_a_client_that_the_program_makes_itself_works_until_it_is_closed() -> None:
    def program(cluster):
        with SyncClient(cluster.signed, key=cluster.writers["default"]) as cache:
            for number in range(40):  # A real client would open its blocking driver.
                cache.set("k", b"%d" % number)
            assert cache.get("k") == b"39"
        cache.get("k")

    with pytest.raises(AssertionError, match="this client is closed"):
        once(program)


def test_a_plain_function_may_return_something_to_await() -> None:
    assert once(lambda _: asyncio.gather(asyncio.sleep(1, "a"), asyncio.sleep(2, "b"))) == ["a", "b"]
    assert once(lambda _: asyncio.create_task(asyncio.sleep(1, "c"))) == "c"


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_kill_stops_all_code_and_renewals_and_the_process_starts_again(is_blocking: bool) -> None:
    async def program(cluster):
        events = []

        def note(text):
            events.append((text, int(time.monotonic())))

        def blocking():
            with cluster.sync_client(**EXACT).lock("lock", ttl=2, renew=True):
                note("begins")
                try:
                    time.sleep(3)
                finally:
                    note("ends")

        async def awaiting():
            async with (await cluster.client(**EXACT)).lock("lock", ttl=2, renew=True):
                note("begins")
                try:
                    await asyncio.create_task(asyncio.sleep(3))
                finally:
                    note("ends")

        async def look():
            await asyncio.sleep(4.5)
            note(f"locked: {await (await cluster.client(**EXACT)).exists('lock')}")

        await asyncio.gather(sim.process(blocking if is_blocking else awaiting), look())
        return list(events)

    events = once(program, "at 1 s kill client 1; at 5 s heal; at 6 s kill client 1; at 10 s heal client 1")
    assert events == [("begins", 0), ("locked: False", 4), ("begins", 5), ("begins", 10), ("ends", 13)]


@pytest.mark.parametrize("verb", ["pause", "cut"])
def test_a_timeline_stops_only_the_client_that_it_names(verb: str) -> None:
    async def program(cluster):
        def write(cache):
            cache.get("k")
            time.sleep(2)
            insist(lambda: cache.set("k", b"v"))
            return int(time.monotonic())

        caches = [await asyncio.to_thread(cluster.sync_client) for _ in range(2)]
        return await asyncio.gather(*(asyncio.to_thread(write, cache) for cache in caches))

    assert once(program, f"at 1 s {verb} client 2; at 4 s heal") == [2, 4]


def test_a_process_that_dies_while_it_dials_keeps_no_other_from_connecting() -> None:
    async def program(cluster):
        dying = asyncio.ensure_future(sim.process(cluster.client))
        await asyncio.sleep(0.001)
        assert dying.cancel()
        cache = await cluster.client()
        await cache.set("k", b"1")
        assert await cache.get("k") == b"1"

    sim.check(program, [0], faults=0, round_trip_ms=2, time_s_max=30)


def test_the_report_of_a_hang_leaves_out_killed_threads() -> None:
    def work(cluster):
        cache = cluster.sync_client()
        while True:
            with contextlib.suppress(Exception):
                time.sleep(0.5)
            with contextlib.suppress(Exception):
                cache.get("k")

    with pytest.raises(AssertionError, match="A thread waits at") as raised:
        sim.check(lambda c: sim.process(work, c), [0], timeline="at 1 s kill client 1; at 2 s heal", time_s_max=3)
    assert "threads wait" not in str(raised.value)


def test_a_cancelled_process_stops() -> None:
    async def program(cluster):
        ticks = []

        def work():
            while True:
                ticks.append(None)
                time.sleep(1)

        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(sim.process(work), 2.5)
        await asyncio.sleep(5)
        return len(ticks)

    assert once(program) == 3


def test_a_process_that_could_never_be_killed_is_refused() -> None:
    async def borrowing(cluster):
        await sim.process((await cluster.client()).get, "k")

    with pytest.raises(sim.BadSetting, match="has to make its own clients"):
        once(borrowing)
    with pytest.raises(sim.BadSetting, match="cannot start another one"):
        once(lambda _: sim.process(sim.process, print))


def test_flask_uses_the_simulated_cluster_and_notices_an_outage() -> None:
    app = flask.Flask(__name__)
    settings = {"CACHE_TYPE": "quorumcache.frameworks.flask.QuorumCache", "CACHE_OPTIONS": {"cluster": "mycluster"}}
    cache = flask_caching.Cache(app, config=settings)

    def program(_cluster):
        assert cache.get("k") is None
        cache.set("k", 1)
        time.sleep(2)
        waits_s = []
        for _ in range(2):
            began_s = time.monotonic()
            with pytest.raises((Unavailable, OutcomeUnknown)):
                cache.set("k", 2)
            waits_s.append(time.monotonic() - began_s)
            time.sleep(20)
        return waits_s[0] > 1, waits_s[1]

    shared = dict(clients._shared)
    assert sim.check(program, [0, 0], timeline="at 1 s cut n0 n1; at 60 s heal") == [(True, 0)] * 2
    assert clients._shared == shared
