"""A call that begins after a `delete` has returned gets no result whose loader began before that `delete`."""

import asyncio
from functools import partial

import pytest

from quorumcache import ReadThrough
from tests.support.slow_rows import Row, calmly, two_clients

LOADS = {
    "cached": lambda cache, row: partial(cache.cached(row.load, key="user:{number}", ttl=600), 7),
    "lock": lambda cache, row: partial(cache.get_or_set, "user:7", row.load, 600, lock="exact"),
    "ReadThrough": lambda cache, row: partial(ReadThrough(cache, row.load, ttl=600).get, "user:7"),
}


@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize(("space", "old"), [("default", "old"), ("default", KeyError(7)), ("exact", "old")])
def test_a_late_caller_takes_nothing_from_a_run_before_a_forgotten_delete(space, old, load):
    async def program(cluster):
        one, other = await two_clients(cluster, space)
        row = Row(100, old)
        call = LOADS[load](one, row)
        running = await row.change_during(call(), lambda: other.delete("user:7"))
        await asyncio.sleep(90)
        assert await asyncio.gather(call(), call()) == ["new", "new"]
        assert (await running, await other.get("user:7"), row.loads) == ([old], "new", 2)

    calmly(program)


@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize("round_trip_ms", [2, 150])
def test_late_callers_share_one_run_if_nothing_is_deleted(load, round_trip_ms):
    async def program(cluster):
        cache, _ = await two_clients(cluster)
        row = Row()
        call = LOADS[load](cache, row)
        calls = [await asyncio.sleep(0.1, asyncio.ensure_future(call())) for _ in range(25)]
        assert (set(await asyncio.gather(*calls)), row.loads) == ({"old"}, 1)

    calmly(program, round_trip_ms=round_trip_ms)
