"""Restarts the gateway ten times under a queue's producer and worker, and does the same with redis-server.

`pytest -s` shows the lost and doubled jobs.
"""

import asyncio
import base64
import json
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from redis.asyncio import Redis

from quorumcache.net.serving.http_server import free_ports
from quorumcache.testing import LocalCluster
from tests.programs.programs import NEEDS_LIBRARIES, PROGRAMS, running
from tests.support.redis_gateway import GatewayProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500), pytest.mark.asyncio(loop_scope="module"), NEEDS_LIBRARIES]

RESTARTS = 10
JOBS_BETWEEN = 30
#: A job counts as lost if no job has run for this long. BullMQ finds a stalled job within a minute.
QUIET_S = 75
STUCK_S = 45
STREAMS = sorted(PROGRAMS.glob("*/stream_*"))


async def unacknowledged(port: int) -> set[str]:
    """Return the jobs that Celery has noted for a worker. It delivers them again after its visibility timeout."""
    async with Redis(host="127.0.0.1", port=port) as broker:
        messages = [json.loads(each)[0] for each in await broker.hvals("unacked")]
    return {json.loads(base64.b64decode(message["body"]))[0][0] for message in messages}


async def lost_jobs(program: Path, directory: Path, port: int, restart: Callable[[], Awaitable[None]]) -> int:
    """Return how many confirmed jobs will never run. Both queues may run a job twice, so those are only printed."""

    def names(file: str) -> list[str]:
        return (directory / file).read_text().split()

    async def progress(count: int, wait_s: float = QUIET_S) -> None:
        goal = len(names("done")) + count
        async with asyncio.timeout(wait_s):
            while len(names("done")) < goal:  # noqa: ASYNC110 - other processes write the file
                await asyncio.sleep(0.05)

    async def work() -> None:
        """Wait for more jobs. Celery's worker can crash or hang if its broker goes away, and is then replaced."""
        nonlocal replaced_count
        try:
            await progress(JOBS_BETWEEN, STUCK_S)
        except TimeoutError:
            replaced_count += 1
            worker.close()
            worker.enter_context(running(program, directory, port))
            await progress(JOBS_BETWEEN)

    def lost() -> set[str]:
        return set(names("added")) - set(names("done"))

    for file in ("added", "done"):
        (directory / file).touch()
    replaced_count = 0
    with ExitStack() as worker:
        worker.enter_context(running(program, directory, port))
        with running(program, directory, port, "produce"):
            await progress(1)
            for _ in range(RESTARTS):
                await work()
                await restart()
            await work()
        with suppress(TimeoutError):
            while True:  # A job may still come, or come a second time.
                await progress(1)
    doubled = sum(count - 1 for count in Counter(names("done")).values())
    gone = lost() - await unacknowledged(port)
    counts = f"{len(names('added'))} jobs, {len(gone)} lost, {len(lost() - gone)} delayed, {doubled} doubled"
    print(f"\n{program.stem}: {counts}, {replaced_count} restarts of the worker")
    return len(gone)


@pytest.mark.parametrize("program", STREAMS, ids=lambda path: path.stem)
async def test_restarts_of_the_gateway_lose_no_job(cluster: LocalCluster, program: Path, tmp_path: Path) -> None:
    async def restart() -> None:
        assert await gateway.terminate() == 0
        await gateway.start()

    async with GatewayProcess(cluster, tmp_path, "--maxmemory-policy=noeviction") as gateway:
        assert await lost_jobs(program, tmp_path, gateway.port, restart) == 0


@pytest.mark.parametrize("program", STREAMS, ids=lambda path: path.stem)
async def test_restarts_of_redis_lose_few_jobs(program: Path, tmp_path: Path) -> None:
    async def restart() -> None:
        nonlocal server
        server.terminate()
        await server.wait()
        server = await asyncio.create_subprocess_exec(*command, cwd=tmp_path)

    (port,), path = free_ports(1), shutil.which("redis-server") or pytest.skip("needs redis-server")
    command = [path, "--bind", "127.0.0.1", "--port", str(port), "--appendonly", "yes", "--logfile", "log"]
    server = await asyncio.create_subprocess_exec(*command, cwd=tmp_path)
    try:
        assert await lost_jobs(program, tmp_path, port, restart) < JOBS_BETWEEN
    finally:
        server.terminate()
        await server.wait()
