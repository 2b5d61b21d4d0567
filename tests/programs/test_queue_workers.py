"""The worker of each queue outlives an outage and another program's bulk load, and runs each job once."""

import asyncio
import itertools
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from quorumcache.testing import LocalCluster
from tests.programs.programs import NEEDS_LIBRARIES, PROGRAMS, running
from tests.support.redis_gateway import GatewayProcess, Raw

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.asyncio(loop_scope="module"), NEEDS_LIBRARIES]

JOBS = 3
LOADERS = 20
PIPELINE = 100
#: Longer than the time after which a command fails.
OUTAGE_S = 8


async def outage(cluster: LocalCluster, port: int, worker_id: int) -> None:
    """Stop two nodes for a while. The worker pauses at the beginning, so that none of its writes is in doubt."""
    probe = await Raw.open(port)

    async def write() -> bytes:
        probe.writer.write(b"SET probe x\r\n")
        return await probe.reader.readline()

    async def settle() -> None:
        for _ in range(20):
            assert await write() == b"+OK\r\n"

    await settle()
    os.killpg(worker_id, signal.SIGSTOP)
    await settle()
    await asyncio.gather(cluster.kill(0), cluster.kill(2))
    os.killpg(worker_id, signal.SIGCONT)
    replies, end_s = [], time.monotonic() + OUTAGE_S
    while len(replies) < 2 or time.monotonic() < end_s:
        replies.append(await write())
    await asyncio.gather(cluster.restart(0), cluster.restart(2))
    assert replies[-1].startswith(b"-LOADING UNAVAILABLE")
    while await write() != b"+OK\r\n":
        pass
    await probe.close()


@asynccontextmanager
async def bulk_load(port: int) -> AsyncIterator[None]:
    numbers, is_over = itertools.count(), False

    async def load() -> None:
        loader = await Raw.open(port)
        while not is_over:
            loader.writer.write(b"".join(b"SET bulk:%d x EX 10\r\n" % next(numbers) for _ in range(PIPELINE)))
            if b"+OK\r\n" not in [await loader.reader.readline() for _ in range(PIPELINE)]:
                await asyncio.sleep(0.5)
        await loader.close()

    loaders = asyncio.gather(*(load() for _ in range(LOADERS)))
    try:
        yield
    finally:
        is_over = True
        await loaders


@pytest.mark.parametrize("program", sorted(PROGRAMS.glob("*/queue_*")), ids=lambda path: path.stem)
async def test_a_worker_runs_each_job_once(
    cluster: LocalCluster, gateway: GatewayProcess, program: Path, tmp_path: Path
) -> None:
    added: list[str] = []
    (done := tmp_path / "done").touch()

    async def run_jobs(phase: str) -> None:
        added.extend(names := [f"{phase}-{number}" for number in range(JOBS)])
        with running(program, tmp_path, gateway.port, *names) as producer:
            assert await asyncio.to_thread(producer.wait, 120) == 0
        async with asyncio.timeout(120):
            while missing := set(added) - set(done.read_text().split()):
                assert worker.poll() is None, f"the worker has ended before {missing}"
                await asyncio.sleep(0.1)

    with running(program, tmp_path, gateway.port) as worker:
        await run_jobs("first")
        async with bulk_load(gateway.port):
            await run_jobs("under-load")
        await outage(cluster, gateway.port, worker.pid)
        await run_jobs("after-outage")
        assert worker.poll() is None
    assert sorted(done.read_text().split()) == sorted(added)
