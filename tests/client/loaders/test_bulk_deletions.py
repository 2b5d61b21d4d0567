"""Every deletion stops the running loaders of its keys, in all processes (§3c)."""

import asyncio

import pytest
from msgspec.structs import replace

from quorumcache import ReadThrough
from quorumcache.core import messages
from quorumcache.core.node.handlers.loads import scan_loads
from quorumcache.core.node.node import ANSWERS_BY_CLIENT
from quorumcache.core.node.store import loads
from quorumcache.driver.namespace.loads import LoadNotice
from quorumcache.driver.namespace.operations import Operations
from quorumcache.testing.behaviours import LyingListing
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


async def _transaction(client):
    async with client.transaction() as t:
        t.delete("user:7")
        t.set("changes", 1)


_DELETIONS = {
    "clear": lambda client: client.clear(),
    "prefix": lambda client: client.delete_prefix("user:"),
    "pattern": lambda client: client.delete_pattern("u*r:?"),
    "function": lambda client: client.cached(lambda number: 0, key="user:{number}").clear(),
}


@pytest.mark.parametrize(
    ("namespace", "delete"),
    [*((space, each) for space in ("default", "exact") for each in _DELETIONS.values()), ("exact", _transaction)],
)
def test_a_deletion_stops_the_loader_of_another_process(namespace, delete):
    async def program(cluster):
        web, admin = await two_clients(cluster, namespace)
        row = Row()
        running = await row.change_during(web.get_or_set("user:7", row.load), lambda: delete(admin))
        assert await web.get_or_set("user:7", row.load) == "new", "a later caller has joined the old run"
        await running
        await asyncio.sleep(1)
        assert await admin.get("user:7") == "new"

    calmly(program)


@pytest.mark.parametrize("namespace", ["default", "exact"])
@pytest.mark.parametrize("work_s", [0, 1])
@pytest.mark.parametrize("after_s", [0, 0.15, 0.3, 0.45])
def test_a_deletion_stops_a_distant_loader_at_each_of_its_steps(namespace, work_s, after_s):
    """At 0 s, the deletion reaches the nodes before the loader's notice. Later, it meets the check or the write."""

    async def program(cluster):
        far, near = await two_clients(cluster, namespace)
        cluster.inject("slow client 1 by 100 ms")
        has_begun = asyncio.Event()
        running = asyncio.ensure_future(far.get_or_set("user:7", lambda: has_begun.set() or Row(work_s).load()))
        await has_begun.wait()
        await asyncio.sleep(after_s and work_s + after_s)
        await near.delete_prefix("user:")
        for _ in range(30):
            assert await near.get("user:7") is None
            await asyncio.sleep(0.1)
        await running

    calmly(program)


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_loader_without_a_record_makes_the_deletion_wait(namespace, monkeypatch):
    async def program(cluster):
        web, admin = await two_clients(cluster, namespace)
        row = Row(20)
        await web.get_or_set("stored", lambda: 1)
        assert await admin.get("stored") == 1, "a node without room still takes results"
        began_us = admin.time_us
        running = await row.change_during(web.get_or_set("user:7", row.load), lambda: admin.delete_prefix("user:"))
        assert admin.time_us - began_us > admin.configuration.load_notice_us
        await running
        assert await admin.get_or_set("user:7", row.load) == "new"

    monkeypatch.setattr(loads, "BYTES_MAX", 0)
    calmly(program)


def test_a_deletion_outlasts_the_loaders_that_restarted_nodes_may_have_forgotten():
    async def program(cluster):
        _, admin = await two_clients(cluster)
        await admin.set("user:7", "old")
        for node in range(4):
            cluster.inject(f"kill n{node}")
            await asyncio.sleep(0.1)
            cluster.inject("heal")
            await asyncio.sleep(0.5)
        began_us = admin.time_us
        assert await admin.delete_prefix("user:") == 1
        assert admin.time_us - began_us > admin.configuration.load_notice_us

    calmly(program)


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_loader_that_has_stood_still_since_its_last_check_stores_nothing(namespace, monkeypatch):
    async def program(cluster):
        web, admin = await two_clients(cluster, namespace)
        write = Operations.write_fills

        async def stand_still(*arguments):
            patch.setattr(LoadNotice, "renew", lambda self: None)
            patch.setattr(LoadNotice, "confirm", lambda self: asyncio.sleep(0))
            await asyncio.sleep(30)  # The nodes forget the loader.
            await admin.delete_prefix("user:")
            return await write(*arguments)

        with monkeypatch.context() as patch:
            patch.setattr(Operations, "write_fills", stand_still)
            await web.get_or_set("user:7", lambda: "old", cache_timeout=60)
            await asyncio.sleep(32)
        assert await admin.get_or_set("user:7", lambda: "new") == "new"
        await asyncio.sleep(1)
        assert await web.get("user:7") == "new"

    calmly(program)


def test_a_short_call_timeout_does_not_fail_a_deletion_that_waits_for_unknown_loaders(monkeypatch):
    async def program(cluster):
        web, admin = await two_clients(cluster)
        await web.get_or_set("user:7", lambda: "old")
        assert await admin.namespace(call_timeout=1).clear() == 1
        assert await web.get("user:7") is None

    monkeypatch.setattr(loads, "BYTES_MAX", 0)
    calmly(program)


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_loader_just_after_a_clear_stores_its_result_and_a_miss_gets_no_tombstone(namespace):
    async def program(cluster):
        web, admin = await two_clients(cluster, namespace)
        await web.get_many([f"user:{number}" for number in range(9)])
        await admin.clear()
        assert admin.counts["write_attempts"] == 0
        await web.get_or_set("user:7", Row(30).load)
        await asyncio.sleep(1)
        assert await admin.get("user:7") == "old"

    calmly(program)


def test_a_deletion_stops_more_loaders_than_one_page_lists(monkeypatch):
    async def program(cluster):
        web, admin = await two_clients(cluster)
        row = Row()
        calls = asyncio.gather(*(web.get_or_set(f"user:{number}", row.load) for number in range(30)))
        await (await row.change_during(calls, admin.clear))
        await asyncio.sleep(1)
        assert (await admin.scan()).keys == []

    monkeypatch.setattr(messages, "SCAN_KEYS_MAX", 4)
    calmly(program)


@pytest.mark.parametrize("lie", ["lying-listing", "lying-clock", "silent"])
def test_a_liar_neither_hides_a_loader_nor_stops_one(lie):
    async def program(cluster):
        web, admin = await two_clients(cluster)
        cluster.inject(f"let n0 lie {lie}")
        row = Row()
        await (await row.change_during(web.get_or_set("user:7", row.load), admin.clear))
        await web.get_or_set("user:7", row.load)
        await asyncio.sleep(1)
        assert await admin.get("user:7") == "new"

    calmly(program)


@pytest.mark.parametrize(("namespace", "is_steady"), [("default", False), ("exact", True)])
def test_a_deletion_writes_no_key_that_a_liar_invents_while_a_node_is_away(namespace, is_steady, monkeypatch):
    async def program(cluster):
        _, admin = await two_clients(cluster, namespace)
        cluster.inject("let n0 lie lying-listing; cut n1")
        await admin.set("user:7", "old")
        assert await admin.delete_prefix("user:") == 1
        assert len(written) == 1

    written = []
    if is_steady:  # Otherwise it invents keys in every second answer.
        monkeypatch.setattr(LyingListing, "_hides", property(lambda self: False, lambda self, value: None))
    write = Operations.write_values
    monkeypatch.setattr(Operations, "write_values", lambda self, x, *more: written.extend(x) or write(self, x, *more))
    calmly(program)


@pytest.mark.parametrize("work_s", [1, 4, 30])
@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_deletion_stops_a_loader_that_only_one_node_names(namespace, work_s, monkeypatch):
    async def program(cluster):
        web, admin = await two_clients(cluster, namespace)
        cluster.inject("cut n1")
        row = Row(work_s)
        await (await row.change_during(web.get_or_set("user:7", row.load), admin.clear))
        await asyncio.sleep(1)
        assert await admin.get("user:7") is None
        await web.get_or_set("user:7", row.load)
        await asyncio.sleep(1)
        assert await admin.get("user:7") == "new"

    def only_n0(node, request, *more):
        reply = scan_loads(node, request, *more)
        return reply if node.index == 0 else replace(reply, keys=[], digests=b"")

    monkeypatch.setitem(ANSWERS_BY_CLIENT, messages.ScanLoads, only_n0)
    calmly(program)
