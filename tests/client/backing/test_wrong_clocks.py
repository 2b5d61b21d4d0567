"""Once a worker has connected, the cluster's time orders its writes, even if its own clock is wrong."""

from unittest import mock

import pytest

from quorumcache import Change, Unavailable, WriteBehind, WriteThrough
from quorumcache.client.backing import ReadThrough, order
from quorumcache.client.backing.copies import CachedRows
from tests.client.database_workers import Table
from tests.support.wrong_clock import client_with_wrong_clock


@pytest.fixture
def unconnected(monkeypatch):
    """The first write does not get the cluster's time, as in an outage."""
    monkeypatch.setattr(ReadThrough, "_learn_time", mock.AsyncMock())


def new_worker(kind, client, rows, queue):
    return kind(client, Table(rows), **{"queue": queue} if kind is WriteBehind else {})


@pytest.mark.parametrize("kind", [WriteBehind, WriteThrough])
@pytest.mark.parametrize("ahead_s", [3600, -3600])
async def test_after_a_read_a_wrong_clock_changes_no_order(cluster, client, tmp_path, kind, ahead_s):
    rows = {}
    wrong_client = client_with_wrong_clock(cluster, ahead_s)
    async with new_worker(kind, client, rows, tmp_path / "right") as right:
        await right.set_many({"k": b"first", "l": b"first"})
        async with new_worker(kind, wrong_client, rows, tmp_path / "wrong") as wrong:
            assert await wrong.get("k") == b"first"
            await wrong.set_many({"k": b"second", "l": b"second"})
        await right.set("l", b"third")
    await wrong_client.close()

    assert {key: row.value for key, row in rows.items()} == {"k": b"second", "l": b"third"}
    assert await client.get_many(["k", "l"]) == {"k": b"second", "l": b"third"}


@pytest.mark.parametrize("ahead_s", [3600, -3600])
@pytest.mark.usefixtures("unconnected")
async def test_write_through_loses_no_write_to_the_clock_of_a_new_client(cluster, client, ahead_s):
    rows = {}
    wrong_client = client_with_wrong_clock(cluster, ahead_s)
    async with WriteThrough(client, Table(rows)) as right, WriteThrough(wrong_client, Table(rows)) as wrong:
        for number, worker in enumerate([right, wrong, right, wrong, right, right, wrong, right]):
            values = dict.fromkeys("klm" if worker is wrong else "mk", b"%d" % number)
            await worker.set_many(values)
            assert {key: rows[key].value for key in values} == values == await client.get_many(values)
    await wrong_client.close()


@pytest.mark.usefixtures("unconnected")
async def test_write_behind_replaces_a_saved_row_although_its_clock_is_slow(cluster, client, tmp_path):
    rows = {}
    async with WriteThrough(client, Table(rows)) as right:
        await right.set("k", b"first")
    slow_client = client_with_wrong_clock(cluster, -3600)
    async with new_worker(WriteBehind, slow_client, rows, tmp_path / "queue") as slow:
        with mock.patch.object(CachedRows, "show", side_effect=Unavailable("no quorum")):
            await slow.set("k", b"second")
    await slow_client.close()
    assert rows["k"].value == b"second"


@pytest.mark.usefixtures("unconnected")
async def test_a_fast_clock_does_not_spread_to_the_keys_that_follow_the_outage(cluster, client, tmp_path):
    rows = {}
    fast_client = client_with_wrong_clock(cluster, 3600)
    async with new_worker(WriteBehind, fast_client, rows, tmp_path / "fast") as fast:
        await fast.set("k", b"unconnected")
        await fast.set_many({"k": b"connected", "l": b"connected"})
    await fast_client.close()
    async with new_worker(WriteBehind, client, rows, tmp_path / "right") as right:
        await right.set("l", b"last")
    assert {key: row.value for key, row in rows.items()} == {"k": b"connected", "l": b"last"}


def test_the_number_of_keys_with_guessed_versions_is_limited(monkeypatch):
    monkeypatch.setattr(order, "AHEAD_KEYS_MAX", 10)
    clock = order.VersionClock()
    guesses = [clock.next_guess(b"%d" % number, 10**6) for number in range(1000)]
    assert len(clock._ahead) <= 25
    assert clock.next_version(b"0", 5) > guesses[0]


@pytest.mark.parametrize("is_saved_first", [True, False], ids=["saved", "waiting"])
@pytest.mark.usefixtures("unconnected")
async def test_a_write_with_a_fast_clock_costs_no_later_write(cluster, client, tmp_path, is_saved_first):
    rows = {"k": Change("k", b"first", False, client.time_us + 3600 * 10**6)} if is_saved_first else {}
    fast_client = client_with_wrong_clock(cluster, 3600)
    await client.get("k")
    async with WriteBehind(fast_client, Table(rows), queue=tmp_path / "fast", delay=600) as fast:
        if not is_saved_first:
            await fast.set("k", b"first")
        async with new_worker(WriteBehind, client, rows, tmp_path / "right") as right:
            await right.set("k", b"second")
            assert await right.get("k") == b"second"
    await fast_client.close()
    assert rows["k"].value == b"second"
