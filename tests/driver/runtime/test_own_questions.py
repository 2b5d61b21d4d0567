"""A question that the library asks by itself is no call of a program."""

import asyncio

import pytest

from quorumcache.client import Client
from quorumcache.core.client.outcome import Missed
from quorumcache.driver.exact.room import room_of
from quorumcache.redis_store.executor import batch
from quorumcache.redis_store.records import PRIORITY_KEY
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import Raw, serving, words


async def test_a_refused_question_for_room_is_no_failed_operation() -> None:
    """A gateway asks this at its start, whichever namespace its client has."""
    async with LocalCluster(f=0, tls=False) as cluster:
        client = await cluster.client()
        assert await room_of(client.namespace("exact")._operations) is not None
        assert await room_of(client._operations) is None
        assert client._engine.statistics.outcomes["unavailable"] == 0


async def test_giving_back_a_priority_is_no_failed_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    """The executor of a write to a moved map stops as soon as the write has its answer."""

    async def write(client: Client, name: str) -> None:
        for number in range(5):
            await client.map_("m").set(f"{name}{number}", b"1")

    monkeypatch.setattr(batch, "_LOSING_S", -1.0)
    async with LocalCluster(f=0, tls=False, share_maps=True) as cluster:
        async with serving(await cluster.client()) as gateway:
            connection = await Raw.open(gateway.port)
            await connection.ask(words(b"HSET", b"m", b"first", b"1"), b":1\r\n")
            await connection.close()
        writers = [await cluster.client() for _ in range(3)]
        await asyncio.gather(*map(write, writers, "abc", strict=False))

        assert len(await writers[0].map_("m").items()) == 16
        record = await writers[0]._operations.read(gateway.databases[0].hidden_slot(PRIORITY_KEY))
        assert isinstance(record, Missed)
        assert record.header, "a writer has taken the priority, and given it back"
        assert [each._engine.statistics.outcomes["unavailable"] for each in writers] == [0, 0, 0]
