"""The cluster's time orders the writes of workers, even if a worker's own clock is wrong."""

import time

import pytest

from quorumcache import Client, WriteBehind, WriteThrough
from tests.support.database_workers import Table


def new_worker(kind, client, rows, queue):
    return kind(client, Table(rows), **{"queue": queue} if kind is WriteBehind else {})


def unconnected_client(cluster, ahead_s):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda real=time.time_ns: real() + ahead_s * 10**9)
        return Client(cluster.signed, key=cluster.writers["default"])


@pytest.mark.parametrize("kind", [WriteBehind, WriteThrough])
@pytest.mark.parametrize("ahead_s", [3600, -3600])
async def test_after_a_read_a_wrong_clock_changes_no_order(cluster, client, tmp_path, kind, ahead_s):
    rows = {}
    wrong_client = unconnected_client(cluster, ahead_s)
    async with new_worker(kind, client, rows, tmp_path / "right") as right:
        await right.set_many({"k": b"first", "l": b"first"})
        async with new_worker(kind, wrong_client, rows, tmp_path / "wrong") as wrong:
            assert await wrong.get("k") == b"first"
            await wrong.set_many({"k": b"second", "l": b"second"})
        await right.set("l", b"third")
    await wrong_client.close()

    assert {key: row.value for key, row in rows.items()} == {"k": b"second", "l": b"third"}
    assert await client.get_many(["k", "l"]) == {"k": b"second", "l": b"third"}
