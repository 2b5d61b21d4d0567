"""A short program's calls reach the dashboard."""

import asyncio
import base64
import sys

import pytest

from quorumcache.cli import up
from quorumcache.core.config import to_toml
from quorumcache.core.testimony import open_testimony
from quorumcache.dashboard.figures import client_figures
from quorumcache.driver.runtime import reporter
from quorumcache.driver.runtime.clock import now_us
from quorumcache.files.key_files import write_key_file
from quorumcache.ops.examination import examine
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import verify


async def reported_count(cluster: LocalCluster) -> int:
    return client_figures(await examine(cluster.configuration, timeout_s=10)).counts["operations"]


async def test_a_closing_client_reports_its_calls_without_a_new_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reporter, "TESTIFY_US", reporter.MINUTE_US)
    monkeypatch.delattr(reporter, "post_testimony")
    async with LocalCluster() as cluster:
        async with await cluster.client() as client:
            await client.set("k", b"v")
            assert await client.get("k") == b"v"
        assert await reported_count(cluster) == 2
        assert [cluster.node(node).server.sessions_broken_count for node in range(4)] == [0] * 4


@pytest.mark.parametrize("is_valid", [True, False])
async def test_a_session_ends_after_a_second_or_an_invalid_testimony(is_valid: bool) -> None:
    async with LocalCluster(f=0, tls=False) as cluster, await cluster.client() as client:
        await client.set("k", b"v")
        engine = client._engine
        signed = engine._reporter._signed_testimony(engine._core, now_us())
        websocket = engine.links[0]._websocket
        for text in [base64.b64encode(signed).decode()] * 2 if is_valid else ["junk"]:
            await websocket.send_str(text)
        async with asyncio.timeout(30):
            while not cluster.node(0).server.sessions_broken_count:
                await client.get("k")
        assert await client.get("k") == b"v"


async def test_a_blocking_client_that_nobody_closes_reports_at_the_exit(tmp_path) -> None:
    async with LocalCluster() as cluster:
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(tmp_path / "writer.key", cluster.writers["default"], role="writer")
        script = """
import quorumcache
cache = quorumcache.SyncClient("cluster.toml", key="writer.key")
for _ in range(30):
    cache.set("k", b"v")
"""
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", script, cwd=tmp_path)
        assert await process.wait() == 0
        assert await reported_count(cluster) == 30


async def test_the_first_writes_of_up_are_not_reported(tmp_path) -> None:
    async with LocalCluster(f=0, tls=False) as cluster:
        write_key_file(tmp_path / "writer.key", cluster.writers["default"], role="writer")
        await up._write_once(cluster.signed, tmp_path / "writer.key", with_redis=True)
        assert await reported_count(cluster) == 0


async def test_counts_are_shown_for_a_minute_and_an_idle_client_withdraws_them() -> None:
    async with LocalCluster(f=0, tls=False) as cluster, await cluster.client() as client:
        await client.set("k", b"v")
        engine = client._engine
        signed = [engine._reporter._signed_testimony(engine._core, now_us()) for _ in range(8)]  # One for each 10 s.
        reports = [open_testimony(cluster.configuration, each, verify) for each in signed[:7]]
    assert [each.counts.get("operations") for each in reports] == [1] * 6 + [None]
    assert signed[7] is None
    assert [reports[0].is_fresh(reports[0].time_us + age_s * 10**6) for age_s in (59, 60)] == [True, False]
