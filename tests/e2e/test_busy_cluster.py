"""Reads of a cluster that is busy only with these reads: all are answered, and none needs a full read."""

import asyncio

import pytest

from quorumcache.testing import LocalCluster

pytestmark = pytest.mark.asyncio


async def test_many_large_reads_at_once_right_after_the_writes() -> None:
    """Many concurrent `get_many` calls stay fast reads, although their answers take longer than those of one key."""
    items = {f"k{i}": b"%d" % i for i in range(3200)}
    keys = list(items)
    async with LocalCluster(processes=True) as cluster:
        client = await cluster.client(timeout=30)
        await client.set_many(items)
        for _ in range(4):
            found = await asyncio.gather(*(client.get_many(keys[i::16]) for i in range(16)))
            assert {key: value for each in found for key, value in each.items()} == items
        assert client.counts["reads_settled"] == 0
