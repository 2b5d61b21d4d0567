"""Workers finish all jobs of a queue after other keys have filled the cluster."""

import asyncio
from pathlib import Path

import pytest
from redis.asyncio import Redis

from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster
from tests.gateway.redis.test_full import fill
from tests.programs.programs import NEEDS_LIBRARIES, PROGRAMS, running
from tests.support.redis_gateway import GatewayProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), NEEDS_LIBRARIES]

JOBS = [f"job-{number}" for number in range(30)]


@pytest.mark.parametrize(("name", "spare_bytes"), [("node/queue_bullmq.js", 0), ("python/queue_celery.py", 100_000)])
async def test_a_worker_finishes_all_jobs_in_a_full_cluster(name: str, spare_bytes: int, tmp_path: Path) -> None:
    """Celery's worker adds keys with commands of their own. A full Redis refuses these too, so it needs some room."""
    (done := tmp_path / "done").touch()
    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact")], bytes_max=8 << 20, tls=False) as cluster,
        GatewayProcess(cluster, tmp_path) as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        with running(PROGRAMS / name, tmp_path, gateway.port, *JOBS) as producer:
            assert await asyncio.to_thread(producer.wait, 120) == 0
        await r.set("spare", bytes(spare_bytes))
        await fill(r)
        await r.set("spare", b"")
        with running(PROGRAMS / name, tmp_path, gateway.port) as worker:
            async with asyncio.timeout(120):
                while missing := set(JOBS) - set(done.read_text().split()):
                    assert worker.poll() is None, f"the worker has ended before {missing}"
                    await asyncio.sleep(0.1)
    assert sorted(done.read_text().split()) == sorted(JOBS)
