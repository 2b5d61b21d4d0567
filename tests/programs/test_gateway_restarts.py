"""Restarts the gateway ten times under a queue's producer and worker, and does the same with redis-server.

`pytest -s` shows the lost and doubled jobs.
"""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest

from quorumcache.net.http_server import free_ports
from quorumcache.testing import LocalCluster
from tests.support.programs import NEEDS_LIBRARIES, PROGRAMS, running
from tests.support.redis_gateway import GatewayProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.asyncio(loop_scope="module"), NEEDS_LIBRARIES]

RESTARTS = 10
JOBS_BETWEEN = 30
#: A job counts as lost if no job has run for this long. BullMQ finds a stalled job within a minute.
QUIET_S = 75
STREAMS = sorted(PROGRAMS.glob("*/stream_*"))


async def lost_and_doubled(
    program: Path, directory: Path, port: int, restart: Callable[[], Awaitable[None]]
) -> tuple[int, int]:
    def names(file: str) -> list[str]:
        return (directory / file).read_text().split()

    async def progress(count: int, is_over: Callable[[], bool] = lambda: False) -> None:
        goal = len(names("done")) + count
        async with asyncio.timeout(QUIET_S):
            while len(names("done")) < goal and not is_over():  # noqa: ASYNC110 - other processes write the file
                await asyncio.sleep(0.05)

    def lost() -> set[str]:
        return set(names("added")) - set(names("done"))

    for file in ("added", "done"):
        (directory / file).touch()
    with running(program, directory, port):
        with running(program, directory, port, "produce"):
            for _ in range(RESTARTS):
                await progress(JOBS_BETWEEN)
                await restart()
            await progress(JOBS_BETWEEN)
        with suppress(TimeoutError):
            while lost():
                await progress(1, lambda: not lost())
        with suppress(TimeoutError):
            await progress(1 << 30)  # A job may still come a second time.
    doubled = sum(count - 1 for count in Counter(names("done")).values())
    print(f"\n{program.stem}: {len(names('added'))} jobs, {len(lost())} lost, {doubled} doubled")
    return len(lost()), doubled


@pytest.mark.parametrize("program", STREAMS, ids=lambda path: path.stem)
async def test_restarts_of_the_gateway_lose_no_job(cluster: LocalCluster, program: Path, tmp_path: Path) -> None:
    async def restart() -> None:
        assert await gateway.terminate() == 0
        await gateway.start()

    async with GatewayProcess(cluster, tmp_path, "--maxmemory-policy=noeviction") as gateway:
        assert await lost_and_doubled(program, tmp_path, gateway.port, restart) == (0, 0)


@pytest.mark.parametrize("program", STREAMS, ids=lambda path: path.stem)
async def test_restarts_of_redis_lose_no_job(program: Path, tmp_path: Path) -> None:
    async def restart() -> None:
        nonlocal server
        server.terminate()
        await server.wait()
        server = await asyncio.create_subprocess_exec(*command, cwd=tmp_path)

    (port,), path = free_ports(1), shutil.which("redis-server") or pytest.skip("needs redis-server")
    command = [path, "--bind", "127.0.0.1", "--port", str(port), "--appendonly", "yes", "--logfile", "log"]
    server = await asyncio.create_subprocess_exec(*command, cwd=tmp_path)
    try:
        assert await lost_and_doubled(program, tmp_path, port, restart) == (0, 0)
    finally:
        server.terminate()
        await server.wait()
