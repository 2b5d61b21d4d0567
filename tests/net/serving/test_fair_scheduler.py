"""A node shares its time, its sessions and its connections fairly between clients' keys.

A key is *heavy* while it uses more than a small share of the node's time, and otherwise *light*. To *rest* is to wait.
"""

import asyncio

import pytest

from quorumcache.net.serving.admission import Admission
from quorumcache.net.serving.fair_scheduler import (
    BURST_NS,
    LIGHT_FACTOR,
    LIGHT_NS,
    LIGHT_PART,
    OVERDUE_NS,
    REST_FACTOR,
    REST_NS_MAX,
    FairScheduler,
    Shares,
)


async def test_a_key_that_used_its_time_slice_waits_and_others_do_not() -> None:
    """A key that has used its time waits for the next time slice. Other keys continue."""
    scheduler = FairScheduler(quantum_ns=100)
    assert scheduler.wait(b"a") is None
    scheduler.used(b"a", 100)
    waiting = [scheduler.wait(b"a") for _ in range(3)]
    assert all(waiting)
    assert scheduler.wait(b"b") is None
    order = []
    for number, time_slice in enumerate(waiting):
        assert time_slice is not None
        time_slice.add_done_callback(lambda _, number=number: order.append(number))
    for served in range(1, 4):
        # In each loop iteration one waiting session of the key continues, in their order.
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert order[:served] == list(range(served))
    assert scheduler.waited_counts == {b"a": 3}
    await asyncio.sleep(0)
    assert scheduler.wait(b"a") is None


@pytest.mark.parametrize("waited_ns", [OVERDUE_NS, OVERDUE_NS + 1])
async def test_a_node_does_not_idle_for_a_light_key_while_a_crowd_queues(waited_ns: int) -> None:
    now_ns = 0
    scheduler = FairScheduler(clock_ns=lambda: now_ns)
    scheduler.used(b"crowd", REST_NS_MAX)
    scheduler.used(b"light", BURST_NS)
    first, _ = scheduler.wait(b"crowd"), scheduler.wait(b"crowd")
    now_ns = waited_ns
    await asyncio.sleep(0)
    assert first is not None
    assert first.done() == (waited_ns > OVERDUE_NS)


async def test_more_sessions_give_a_key_no_extra_time() -> None:
    """A key with 30 busy sessions gets about as much time as a key with one."""
    scheduler, served = FairScheduler(quantum_ns=100), {b"many": 0, b"one": 0}

    async def session(key: bytes) -> None:
        while sum(served.values()) < 300:
            if (time_slice := scheduler.wait(key)) is not None:
                await time_slice
            served[key] += 1
            scheduler.used(key, 100)
            await asyncio.sleep(0)

    async with asyncio.timeout(10):
        await asyncio.gather(*(session(b"many") for _ in range(30)), session(b"one"))
    assert served[b"one"] >= 90


async def test_a_cancelled_session_does_not_block_the_next() -> None:
    """If a waiting session is cancelled, the next one continues."""
    scheduler = FairScheduler(quantum_ns=1)
    scheduler.used(b"a", 1)
    first, second = scheduler.wait(b"a"), scheduler.wait(b"a")
    assert first is not None
    assert second is not None
    first.cancel()
    async with asyncio.timeout(10):
        await second


def test_a_heavy_key_rests_in_proportion_to_its_work_only_while_a_light_key_works() -> None:
    """A key that uses much time must rest, but only while a light key has requests."""
    shares, piece_ns = Shares(), BURST_NS + 1
    shares.used(b"heavy", piece_ns, 0)
    assert shares.rest_ns(b"heavy", 0) == 0
    shares.used(b"light", BURST_NS, 0)
    assert shares.rest_ns(b"heavy", 0) == REST_FACTOR * piece_ns
    assert shares.rest_ns(b"light", 0) == 0
    assert shares.rest_ns(b"heavy", REST_FACTOR * piece_ns) == 0
    # A rest has an upper limit, for example after the machine was paused.
    shares.used(b"heavy", 100 * REST_NS_MAX, 1)
    assert shares.rest_ns(b"heavy", 1) == REST_NS_MAX
    # The light key has not worked for a while.
    shares.used(b"heavy", piece_ns, LIGHT_NS)
    assert shares.rest_ns(b"heavy", LIGHT_NS) == 0


def test_rare_light_requests_cause_rests_only_in_proportion_to_their_work() -> None:
    shares, work_ns = Shares(), 100_000
    shares.used(b"heavy", REST_NS_MAX, 0)
    for _ in range(2):
        shares.used(b"probe", work_ns, 0)
    assert shares.rest_ns(b"heavy", 2 * LIGHT_FACTOR * work_ns - 1)
    assert not shares.rest_ns(b"heavy", 2 * LIGHT_FACTOR * work_ns)


def test_heavy_keys_rest_together_but_not_for_each_other() -> None:
    """Heavy keys do not rest for each other. If a light key has requests, they all rest."""
    shares, piece_ns = Shares(), BURST_NS + 1
    for key in (b"a", b"b"):
        shares.used(key, 1000, 0)
        shares.used(key, piece_ns, 0)
    assert not shares.rest_ns(b"a", 0)
    assert not shares.rest_ns(b"b", 0)
    shares.used(b"light", 1000, 0)
    assert shares.rest_ns(b"a", 0) == shares.rest_ns(b"b", 0) == REST_FACTOR * piece_ns


def test_a_key_is_heavy_only_while_it_exceeds_the_light_share() -> None:
    """A key is heavy only while it uses more than its light share of the time."""
    shares, now_ns = Shares(), 0
    for _ in range(100):
        now_ns += LIGHT_PART * 1_000_000
        shares.used(b"light", 1_000_000, now_ns)
        assert not shares.is_heavy(b"light", now_ns)
    shares.used(b"light", 10 * BURST_NS, now_ns)
    assert shares.is_heavy(b"light", now_ns)
    assert not shares.is_heavy(b"light", now_ns + 10 * LIGHT_PART * BURST_NS)


async def test_light_keys_and_nodes_are_served_while_a_heavy_key_rests() -> None:
    """Light keys and other nodes continue while a heavy key rests."""
    now_ns = 0
    scheduler = FairScheduler(is_exempt=lambda key: key == b"node", clock_ns=lambda: now_ns)
    scheduler.used(b"node", BURST_NS + 1)
    scheduler.used(b"heavy", BURST_NS + 1)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert scheduler.wait(b"node") is None
    assert scheduler.wait(b"heavy") is None  # Requests of nodes do not make heavy keys rest.
    scheduler.used(b"light", 500_000)
    assert scheduler.wait(b"node") is None
    time_slice = scheduler.wait(b"heavy")
    assert time_slice is not None
    for _ in range(5):
        await asyncio.sleep(0)
    assert not time_slice.done()
    assert scheduler.wait(b"light") is None
    now_ns = REST_FACTOR * (BURST_NS + 1)
    async with asyncio.timeout(10):
        await time_slice


def test_strangers_get_half_of_the_sessions_each_key_a_quarter_and_nodes_are_always_accepted() -> None:
    """Clients without a key may use half of a node's sessions, and each key a quarter. Nodes are always accepted."""
    admission = Admission(8, frozenset({b"node"}))
    for key, count in ((b"", 4), (b"w", 2), (b"x", 2)):
        for _ in range(count):
            assert not admission.refusal(key)
            admission.enter(key)
        assert admission.refusal(key)
    assert "allows 8 sessions" in admission.refusal(b"y")
    assert not admission.refusal(b"node")
    admission.leave(b"w")
    assert not admission.refusal(b"y")
    assert "of clients without a key" in admission.refusal(b"")


@pytest.mark.parametrize("ends_first", [True, False])
def test_the_oldest_connection_is_closed_if_too_many_are_opening(ends_first: bool) -> None:
    admission, given_up = Admission(8, frozenset(), openings_max=2), []
    admission.begin_handshake("a", lambda: given_up.append("a"))
    admission.begin_handshake("b", lambda: given_up.append("b"))
    if ends_first:
        admission.end_handshake("a")
    admission.begin_handshake("c", lambda: given_up.append("c"))
    assert given_up == ([] if ends_first else ["a"])
    assert admission.given_up_count == len(given_up)
