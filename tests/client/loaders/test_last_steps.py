"""However a script ends, its loader's result is stored, and its lock is released."""

import asyncio
import sys

import pytest

from quorumcache import ReadThrough
from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster
from tests.support.slow_rows import Row, calmly, two_clients


@pytest.mark.parametrize("round_trip_ms", [2, 80])
def test_close_stores_the_result_and_releases_the_lock(round_trip_ms):
    async def program(cluster):
        script, site = await two_clients(cluster)
        await script.get_or_set("report", Row(0).load, "1h", lock="exact")
        await script.close()
        assert await site.get("report") == "old"
        assert not (await site.namespace("exact").scan()).keys

    calmly(program, round_trip_ms=round_trip_ms)


@pytest.mark.parametrize("closes_client", [False, True])
def test_close_stores_the_row_of_a_read_through(closes_client):
    async def program(cluster):
        script, site = await two_clients(cluster)
        rows = ReadThrough(script, Row(0).load, ttl="1h")
        await rows.get("report")
        await (script if closes_client else rows).close()
        assert await site.get("report") == "old"

    calmly(program, round_trip_ms=120)


def test_close_gives_up_on_silent_nodes():
    async def program(cluster):
        script, _ = await two_clients(cluster)
        await script.get_or_set("report", Row(3).load, "1h", cache_timeout=60)
        await asyncio.wait_for(script.close(), 4)

    calmly(program, timeline="at 3 s pause n0 n1; never heal")


SCRIPT = """
import asyncio, sys
from quorumcache import Client, SyncClient
from quorumcache.driver.loaders import last_steps, single_flight

last_steps.FINISH_S_MAX = 60

def call(client, key, keep_s=0):
    single_flight.KEEP_S_MAX = keep_s  # With 0, the caller leaves before the write, as it does with distant nodes.
    return client.get_or_set(key, lambda: b"made", 600, lock="exact", lock_ttl=600, cache_timeout=60)

def new(kind):
    return kind(sys.argv[1], key=sys.argv[2])
"""
ENDINGS = {
    "asyncio.run": "cache = new(Client); asyncio.run(call(cache, 'a')); asyncio.run(call(cache, 'b', 60))",
    "exit": "cache = new(SyncClient); call(cache, 'a', 60); call(cache, 'b')",
    "dropped": "call(new(SyncClient), 'a', 60); call(new(SyncClient), 'b')",
}


@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_script_needs_no_close(ending, tmp_path):
    async with LocalCluster(tls=False) as cluster:
        site = await cluster.client()
        await site.get_or_set("warm", lambda: b"")
        (file := tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(key := tmp_path / "writer.key", cluster.writers["default"], role="writer")
        command = sys.executable, "-c", SCRIPT + ENDINGS[ending], file, key
        script = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
        assert await script.communicate() == (None, b"")
        assert await site.get_many(["a", "b"]) == {"a": b"made", "b": b"made"}
        assert not (await site.namespace("exact").scan()).keys
