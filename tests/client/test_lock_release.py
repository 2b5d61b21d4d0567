"""The end of a locked block, if an outage or a revocation meets it."""

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import sim
from quorumcache import Client, LockLost, OutcomeUnknown, Unavailable
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.config.amend import add_namespace, revoke_writer
from tests.support.changing_cluster import live

SHORT_OUTAGE = "at 1.9 s kill n0 n1; at 2.9 s heal"


def play(program: Any, timeline: str) -> Any:
    return sim.check(program, [0], faults=0, round_trip_ms=20, timeline=timeline)[0]


@pytest.mark.parametrize("is_blocking", [False, True])
def test_a_release_in_an_outage_is_logged_and_repeated(is_blocking: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.driver.exact.locks._log", log := Mock())

    async def program(cluster: Any) -> bool:
        one, two = await cluster.client(), await cluster.client()
        blocking = await asyncio.to_thread(cluster.sync_client)

        def work() -> None:
            with blocking.lock("report", ttl="1h"):
                time.sleep(2)

        if is_blocking:
            await asyncio.to_thread(work)
        else:
            async with one.lock("report", ttl="1h"):
                await asyncio.sleep(2)
        await asyncio.sleep(30)
        return bool(await two.lock("report", ttl="1m", wait=0).acquire())

    assert play(program, SHORT_OUTAGE)
    log.warning.assert_called_once()


def test_a_repeated_release_leaves_the_next_acquisition_of_its_object_alone() -> None:
    async def program(cluster: Any) -> bool:
        cache = await cluster.client()
        async with (lock := cache.lock("report", ttl="1h")):
            await asyncio.sleep(2)
        await asyncio.sleep(10)
        await lock.acquire()
        await asyncio.sleep(10)
        return await lock.release()

    assert play(program, SHORT_OUTAGE)


@pytest.mark.parametrize("tries_count", [1, 3])
def test_acquisitions_that_an_outage_has_cut_off_leave_the_lock_free(tries_count: int) -> None:
    """The nodes have locked the first attempt. A release that only reads would see no lock."""

    async def program(cluster: Any) -> bool:
        began_s, cache = time.monotonic(), await cluster.client()
        await asyncio.sleep(began_s + 1 - time.monotonic())
        lock = cache.lock("report", ttl="1h", wait="5s")
        for error in [OutcomeUnknown, Unavailable, Unavailable][:tries_count]:
            with pytest.raises(error):
                await lock.acquire()
        await asyncio.sleep(40)
        return bool(await cache.lock("report", ttl="1h", wait="5s").acquire())

    assert play(program, "at 1.045 s kill n0 n1; at 25 s heal")


def test_a_lock_that_expires_in_an_outage_is_lost_and_its_release_is_not_repeated_for_ever() -> None:
    async def program(cluster: Any) -> int:
        cache = await cluster.client()
        with pytest.raises(LockLost):
            async with cache.lock("report", ttl=3):
                await asyncio.sleep(4)
        await asyncio.sleep(20)
        return len(cache._engine.releases)

    assert play(program, "at 1.9 s kill n0 n1; never heal") == 0


@pytest.mark.parametrize("extends", [False, True])
async def test_lock_lost_names_a_revocation(tmp_path: Path, extends: bool) -> None:
    async with live(tmp_path) as cluster:
        await cluster.change(add_namespace(cluster.configuration, NamespaceInfo("exact", "exact")))
        async with Client(cluster.signed, key=cluster.founded.writers["bob"]) as bob:
            with pytest.raises(LockLost, match="writer was revoked"):  # noqa: PT012
                async with bob.lock("report", ttl="10m") as lock:
                    await cluster.change(revoke_writer(cluster.configuration, "bob"))
                    if extends:
                        await lock.extend()
