"""A queue loses no acknowledged job and hands none out twice, while a node and a gateway get SIGKILL."""

import asyncio
import itertools
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from redis import exceptions
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import GatewayProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]


class Load:
    """Producers and workers that never repeat a command. A worker moves each job to a list of its own."""

    def __init__(self) -> None:
        self.acknowledged: list[int] = []
        #: (job, the list of the worker that got it)
        self.handed: list[tuple[int, str]] = []
        self.failures = 0
        self.is_over = False
        self._numbers = itertools.count()

    async def produce(self, port: int) -> None:
        async with connect(port) as r:
            while not self.is_over:
                job = next(self._numbers)
                if await self._attempt(r.lpush("jobs", b"%1000d" % job)):  # Large, so that lists need pages.
                    self.acknowledged.append(job)

    async def work(self, port: int, own: str) -> None:
        async with connect(port) as r:
            while not self.is_over:
                if job := await self._attempt(r.blmove("jobs", own, 1, "RIGHT", "LEFT")):
                    self.handed.append((int(job), own))

    async def progress(self) -> None:
        """Wait until workers have got more jobs."""
        for _ in range(20):
            count = len(self.handed)
            while len(self.handed) == count:  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    async def _attempt(self, command: Any) -> Any:
        try:
            return await command
        except (exceptions.ConnectionError, exceptions.ResponseError) as error:
            if isinstance(error, exceptions.ResponseError) and not str(error).startswith(("UNAVAILABLE", "OUTCOME")):
                raise
        self.failures += 1
        await asyncio.sleep(0.1)
        return None


def connect(port: int) -> Any:
    return Redis(host="127.0.0.1", port=port, retry=Retry(NoBackoff(), 0), socket_timeout=None)


async def test_each_job_is_in_exactly_one_list(cluster: LocalCluster, gateway: GatewayProcess, tmp_path: Path) -> None:
    load, workers = Load(), [f"taken:{number}" for number in range(6)]
    async with GatewayProcess(cluster, tmp_path) as second, asyncio.TaskGroup() as tasks:
        for own, port in zip(workers, itertools.cycle((gateway.port, second.port))):
            tasks.create_task(load.produce(port))
            tasks.create_task(load.work(port, own))
        for node, victims in ((0, [gateway]), (2, [second]), (3, [gateway, second])):
            await load.progress()
            await asyncio.gather(cluster.kill(node), *(each.kill() for each in victims))
            await cluster.restart(node)
            await asyncio.gather(*(each.start() for each in victims))
        await load.progress()
        load.is_over = True

    names = ["jobs", *workers]
    async with connect(gateway.port) as r, r.pipeline() as snapshot:
        for name in names:
            snapshot.lrange(name, 0, -1)
        stored = [(int(job), name) for name, jobs in zip(names, await snapshot.execute(), strict=True) for job in jobs]
    print(f"{len(load.acknowledged)} jobs acknowledged, {len(load.handed)} handed out, {load.failures} failed commands")
    copies = Counter(job for job, _ in stored)
    assert load.failures
    assert set(load.acknowledged) <= set(copies)
    assert set(copies.values()) == {1}
    assert Counter(load.handed) <= Counter(stored)
