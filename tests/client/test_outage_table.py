"""Each interface beside dead, hung, lying and slow nodes, in virtual time: how many calls wait, and how many miss."""

import asyncio
import time
from functools import partial
from typing import NamedTuple

import pytest

from quorumcache import Client, ReadThrough, SyncClient, Unavailable
from quorumcache.frameworks import django, flask
from tests.support.slow_rows import Row, calmly

FAULTS = {
    "one dead": "at 3 s kill n0",
    "one hung": "at 3 s pause n0",
    "one liar": "at 3 s let n0 lie forged-value",
    "slow": "; ".join(f"at 3 s slow client 1 - n{node} by 300 ms" for node in range(4)),
    "two dead": "at 3 s kill n0 n1",
    "two hung": "at 3 s pause n0 n1",
    "dead and hung": "at 2 s kill n0; at 3 s pause n1",
    "dead and liar": "at 3 s kill n3; at 3 s let n2 lie forged-value",
}
HEALED_S = 28


def in_thread(function, *arguments):
    return partial(asyncio.to_thread, function, *arguments)


def flask_call(load):
    cache = flask.QuorumCache(timeout=0.25, ignore_exceptions=True)
    return in_thread(lambda: cache.get("page") or cache.set("page", load()))


def django_call(load):
    return in_thread(django.QuorumCache("", {"OPTIONS": {"ignore_exceptions": True}}).get_or_set, "page", load)


INTERFACES = {
    "get_or_set": lambda load: partial(Client().get_or_set, "page", load, 600),
    "lock": lambda load: partial(Client().get_or_set, "page", load, 600, lock="exact"),
    "SyncClient": lambda load: in_thread(SyncClient().get_or_set, "page", load, 600),
    "ReadThrough": lambda load: partial(ReadThrough(Client(), lambda key: asyncio.sleep(0, load())).get, "page"),
    "Django": django_call,
    "Flask": flask_call,
}


class Cell(NamedTuple):
    #: The calls that took more than 0.2 s.
    waits: int
    longest_s: float
    loads: int
    #: The time from the end of the fault to the end of the last call that was no quick hit.
    recovery_s: float


def measured(interface, fault):
    async def program(cluster):
        zero_s = time.monotonic()
        loads = []
        call = INTERFACES[interface](lambda: loads.append(None) or b"text")
        await asyncio.sleep(1)
        await call()
        await asyncio.sleep(2.1)

        durations = []
        recovery_s = 0
        while (began_s := time.monotonic()) < zero_s + HEALED_S + 8:
            loads_before = len(loads)
            await call()
            durations.append(time.monotonic() - began_s)
            if durations[-1] > 0.2 or len(loads) > loads_before:
                recovery_s = max(0, time.monotonic() - zero_s - HEALED_S)
            await asyncio.sleep(0.25)
        waits = sum(each > 0.2 for each in durations)
        return Cell(waits, round(max(durations), 1), len(loads) - 1, round(recovery_s, 1))

    return calmly(program, timeline=f"{FAULTS[fault]}; at {HEALED_S} s heal")


#: For loaders, Django and Flask. Django has no timeout here, and that of Flask is below the delay of slow nodes.
WAITS_MAX = {
    "slow": (28, 28, 1),
    "two dead": (1, 1, 1),
    "two hung": (4, 1, 1),
    "dead and hung": (4, 1, 1),
    "dead and liar": (4, 1, 11),
}
LONGEST_S_MAX = (2.1, 14.5, 0.5)
QUICK = {("SyncClient", "two hung"), ("lock", "slow"), ("Flask", "dead and hung"), ("Django", "dead and liar")}
CELLS = [
    pytest.param(interface, fault, marks=() if (interface, fault) in QUICK else pytest.mark.thorough)
    for interface in INTERFACES
    for fault in FAULTS
]


@pytest.mark.parametrize(("interface", "fault"), CELLS)
def test_few_calls_wait_in_an_outage_and_no_false_alarm_runs_a_loader(interface, fault):
    cell = measured(interface, fault)
    column = {"Django": 1, "Flask": 2}.get(interface, 0)
    assert cell.waits <= WAITS_MAX.get(fault, (0, 0, 0))[column]
    assert cell.longest_s <= LONGEST_S_MAX[column]
    assert cell.recovery_s <= 1
    can_answer = fault.startswith("one") or (fault == "slow" and interface != "Flask")
    assert (cell.loads == 0) == can_answer


def test_new_workers_share_one_run_although_connecting_takes_longer_than_cache_timeout():
    async def program(cluster):
        row = Row(3, b"rows")
        await asyncio.gather(*(Client().get_or_set("k", row.load, lock="exact", cache_timeout=0.1) for _ in range(6)))
        return row.loads

    assert calmly(program, round_trip_ms=40) == 1


def test_an_impatient_caller_causes_no_outage_for_others():
    async def program(cluster):
        cache = await cluster.client()
        await cache.set("page", b"cached")
        for _ in range(10):
            assert await cache.namespace(call_timeout=0.01).get_or_set("other", lambda: b"loaded") == b"loaded"
            assert await cache.get_or_set("page", lambda: b"loaded") == b"cached"

    calmly(program, round_trip_ms=40)


def test_interfaces_share_a_verdict_until_nobody_asks():
    async def program(cluster):
        cache = await cluster.client()
        await asyncio.sleep(4)
        await ReadThrough(cache, Row(0, b"row").load).get("row")
        await asyncio.sleep(7)
        with pytest.raises(Unavailable, match="nothing was sent"):
            await cache.get_or_set("page", bytes, on_unavailable="raise")
        await asyncio.sleep(70)
        assert not cache._operations.engine.chores

    calmly(program, timeline="at 3 s let n0 lie silent; at 3 s let n1 lie silent; never heal")
