"""The clock of tests jumps over waits, ignores a busy machine, and runs for threads and processes."""

import asyncio
import subprocess
import sys
import threading
import time

import pytest

from quorumcache.testing import LocalCluster
from tests.support.virtual_time import CLOCK, REAL

DAY_S = 86_400


async def test_all_clocks_jump_over_a_wait() -> None:
    clocks = (time.time, time.monotonic, time.perf_counter, asyncio.get_running_loop().time)
    before = [clock() for clock in clocks]
    await asyncio.sleep(DAY_S)
    assert [clock() - DAY_S for clock in clocks] == pytest.approx(before, abs=10, rel=0)


async def test_a_pause_of_the_machine_ends_no_operation_and_no_time_to_live() -> None:
    async with LocalCluster(tls=False, op_time=0.2, max_skew=0.02) as cluster, await cluster.client() as client:
        asyncio.get_running_loop().call_soon(REAL.sleep, 0.5)
        await client.set("key", b"value", ttl=0.4)
        assert await client.get("key") == b"value"
        await asyncio.sleep(1)
        assert await client.get("key") is None


async def test_the_clock_jumps_only_after_threads_have_ended() -> None:
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    async with asyncio.timeout(DAY_S):
        await asyncio.to_thread(REAL.sleep, 0.02)
        threading.Timer(0.02, loop.call_soon_threadsafe, [done.set]).start()
        await done.wait()
    await asyncio.sleep(DAY_S)


async def test_another_process_has_the_same_time() -> None:
    await asyncio.sleep(0.3)
    before_s = time.time()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-Sc", "import time; print(time.time())", stdout=subprocess.PIPE
    )
    said, _ = await process.communicate()
    assert before_s <= float(said) <= time.time()


async def test_no_process_starts_far_ahead_of_real_time() -> None:
    await asyncio.sleep(DAY_S)
    with pytest.raises(AssertionError, match="real_time"):
        CLOCK.join_real_time()


@pytest.mark.real_time
async def test_a_mark_keeps_the_clock_running() -> None:
    assert not CLOCK.stand()
