"""The cluster's time orders the writes of workers, even if a worker's own clock is wrong and it has never connected."""

import asyncio
import time

import pytest

from quorumcache import Client, WriteBehind, WriteThrough
from tests.support.database_workers import Table

each_kind = pytest.mark.parametrize("kind", [WriteBehind, WriteThrough])


def new_worker(kind, client, rows, queue):
    return kind(client, Table(rows), **{"queue": queue} if kind is WriteBehind else {})


def unconnected_client(cluster, ahead_s=0):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda real=time.time_ns: real() + ahead_s * 10**9)
        return Client(cluster.signed, key=cluster.writers["default"])


@each_kind
@pytest.mark.parametrize("ahead_s", [3600, -3600])
async def test_a_first_write_with_a_wrong_clock_loses_only_against_later_writes(
    cluster, client, tmp_path, kind, ahead_s
):
    rows = {}
    wrong_client = unconnected_client(cluster, ahead_s)
    async with new_worker(kind, client, rows, tmp_path / "right") as right:
        await right.set_many({"k": b"first", "l": b"first"})
        async with new_worker(kind, wrong_client, rows, tmp_path / "wrong") as wrong:
            await wrong.set_many({"k": b"second", "l": b"second"})
        await right.set("l", b"third")
    await wrong_client.close()

    assert {key: row.value for key, row in rows.items()} == {"k": b"second", "l": b"third"}
    assert await client.get_many(["k", "l"]) == {"k": b"second", "l": b"third"}


@each_kind
async def test_a_worker_that_starts_in_an_outage_saves_its_writes_and_waits_only_once(cluster, tmp_path, kind):
    for node in (2, 3):
        await cluster.kill(node)
    rows = {}
    client = unconnected_client(cluster)
    async with new_worker(kind, client, rows, tmp_path / "queue") as worker:
        await worker.set("k", b"first")
        async with asyncio.timeout(1):
            await worker.set("k", b"second")
        for node in (2, 3):
            await cluster.restart(node)

    assert rows["k"].value == b"second"
    await client.close()
