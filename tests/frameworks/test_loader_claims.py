"""The write of `get_or_set` releases its claim, so nobody depends on the process to delete that later."""

import asyncio

import pytest

from quorumcache.frameworks.claims import Claims
from quorumcache.frameworks.django import QuorumCache
from tests.support.slow_rows import calmly


@pytest.fixture(autouse=True)
def processes_exit_at_once(monkeypatch):
    monkeypatch.setattr(Claims, "_delete_in_batches", lambda self: asyncio.sleep(0))


async def site_after_job():
    """Return a backend, after one with another client has loaded a key."""
    job, site = (QuorumCache("", {"OPTIONS": {"timeout": timeout}}) for timeout in (4, 5))
    await asyncio.sleep(2)
    await job.aget_or_set("count", lambda: asyncio.sleep(0.05, 0))
    return site


@pytest.mark.parametrize("round_trip_ms", [1, 200])
def test_a_change_does_not_wait_for_the_claim(round_trip_ms):
    async def program(cluster):
        assert await (await site_after_job()).aincr("count") == 1

    calmly(program, round_trip_ms=round_trip_ms)


@pytest.mark.parametrize("pause_s", [0, 2, 7])
@pytest.mark.parametrize("is_bulk", [False, True])
def test_the_next_result_is_stored(is_bulk, pause_s):
    async def program(cluster):
        site = await site_after_job()
        await (site.adelete_many(["count"]) if is_bulk else site.adelete("count"))
        await asyncio.sleep(pause_s)
        await site.aget_or_set("count", lambda: 5)
        assert await site.aget("count") == 5

    calmly(program)
