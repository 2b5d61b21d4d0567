"""A client with a read-only key gets the hits of loaders. On a miss it runs the loader, and stores nothing."""

import asyncio

import pytest

from quorumcache import ReadThrough
from tests.support.slow_rows import Row, calmly


@pytest.mark.parametrize("options", [{}, {"tags": ["users"]}, {"lock": "exact"}, {"eagerness": 1e9, "ttl": 60}])
def test_a_reader_gets_hits_and_stores_no_miss(options, caplog):
    async def program(cluster):
        writer, reader = [await cluster.client(*name, serializer="json") for name in ((), (None,))]
        row = Row(0.1, "loaded")
        await writer.cached(Row(0.1, "stored").load, key="user:{number}", **options)(7)
        await asyncio.sleep(1)
        user = reader.cached(row.load, key="user:{number}", **options)
        assert (await user(7), row.loads) == ("stored", 0)
        assert await asyncio.gather(user(8), user(8)) == ["loaded"] * 2
        for _ in range(6):
            assert await reader.get_or_set("user:8", row.load, **options) == "loaded"
        assert (row.loads, (await writer.scan()).keys) == (7, ["user:7"])

    calmly(program)
    assert not caplog.records


def test_a_reader_reads_through_to_the_database():
    async def program(cluster):
        writer, reader = [await cluster.client(*name, serializer="json") for name in ((), (None,))]
        await writer.set("user:7", "stored")
        async with ReadThrough(reader, Row(0.1, "loaded").load) as rows:
            assert await rows.get_many(["user:7", "user:8"]) == {"user:7": "stored", "user:8": "loaded"}
            assert rows.counts == {"hits": 1, "loads": 1, "cache_failures": 0}
        assert await writer.get("user:8") is None

    calmly(program)
