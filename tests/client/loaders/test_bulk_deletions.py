"""`clear` and `delete_prefix` stop the running loaders of their own client, as `delete` does."""

import asyncio

import pytest

from quorumcache import ReadThrough
from tests.support.slow_rows import Row, calmly, two_clients


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_deleted_prefix_stops_a_load_from_a_database_and_no_other(namespace):
    async def program(cluster):
        client, _ = await two_clients(cluster, namespace)
        row, counts = Row(), []

        async def delete():
            counts.append(await client.delete_prefix("user:"))

        async with ReadThrough(client, row.load) as rows:
            await (await row.change_during(rows.get_many(["user:7", "shop:7"]), delete))
            assert await rows.get_many(["user:7", "shop:7"]) == {"user:7": "new", "shop:7": "old"}
        assert counts == [0]
        assert not client._operations.connection.leases

    calmly(program)


@pytest.mark.parametrize("after_ms", range(0, 60, 10))
def test_clear_stops_a_result_that_is_being_stored(after_ms):
    async def program(cluster):
        client, _ = await two_clients(cluster)
        has_loaded = asyncio.Event()

        def load():
            has_loaded.set()
            return "old"

        loading = asyncio.ensure_future(client.get_or_set("user:7", load))
        await has_loaded.wait()
        await asyncio.sleep(after_ms / 1000)
        await client.clear()
        await loading
        await asyncio.sleep(1)
        assert await client.get_or_set("user:7", lambda: "new") == "new"

    calmly(program, round_trip_ms=20)
