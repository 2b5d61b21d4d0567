"""A batch of outlines gives the same entries as reads of single keys."""

import asyncio
from itertools import count

import pytest

from quorumcache.core.model import slot_parts
from quorumcache.ops import outlines
from quorumcache.ops.stored_keys import open_source
from quorumcache.testing import LocalCluster
from tests.support.slow_links import Wire, behind, stay_near, values_of


@pytest.mark.parametrize("lie", ["", "stale", "silent"])
async def test_small_keys_come_in_batches_and_large_ones_do_not(lie):
    async with LocalCluster(tls=False, byzantine={0: lie} if lie else {}) as cluster:
        client = await cluster.client()
        for turn in "ab":
            await asyncio.gather(*(client.map_(str(number)).set(turn, b"v") for number in range(20)))
        await client.map_("0").set("brief", b"v", ttl=0.1)
        await client.map_("1").remove("a")
        await client.map_("large").set_many({name: bytes(100_000) for name in "abc"})
        await asyncio.sleep(0.5)
        async with open_source(cluster.signed, None, timeout_s=1) as source:
            reader = source.reader("maps")
            found = {slot: entries async for slot, entries in reader.outlines(None)}
            alone = [slot_parts(slot)[1] for slot, entries in found.items() if entries is None]
            assert len(found) == 21
            assert alone == [b"large"]
            for slot, entries in found.items():
                if entries is not None:
                    single = (await reader.read_one(slot)).entries
                    assert [(x.header, x.salted) for x in entries] == [(x.header, x.salted) for x in single]


async def test_a_key_without_a_quorum_is_read_alone(monkeypatch):
    replies_count = count()

    def with_first_cut(reply, real=outlines._entries_in):
        return real(reply) if next(replies_count) else real(reply)[:-1]

    monkeypatch.setattr(outlines, "_entries_in", with_first_cut)
    async with LocalCluster(tls=False) as cluster:
        await (await cluster.client()).map_("map").set_many({"a": b"", "b": b""})
        async with open_source(cluster.signed, None, timeout_s=1) as source:
            await cluster.kill(0)
            ((_, entries),) = [each async for each in source.reader("maps").outlines(None)]
    assert entries is None, "two of three outlines are no quorum"


async def test_batches_fit_a_slow_link():
    """A batch that misses op_time is downloaded twice."""
    stay_near()
    async with LocalCluster(tls=False) as cluster:
        async with await cluster.client() as client:
            await asyncio.gather(*(client.map_(key).set("a", value) for key, value in values_of(32, 10_000).items()))
        async with (
            behind(cluster, [Wire(0.5)] * 4, with_clients=True),
            open_source(cluster.signed, None, timeout_s=5) as source,
        ):
            assert [bool(entries) async for _, entries in source.reader("maps").outlines(None)] == [True] * 32
