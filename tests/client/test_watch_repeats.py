"""Beside a liar, a read after an event may show the previous value. The event then comes again."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import sim
from quorumcache import Gap
from quorumcache.client import WatchEvent, repeats
from quorumcache.client.repeats import Repeats
from quorumcache.gateway.redis import Settings, server
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.testing import LocalCluster
from sim.product.world.gateways import Gateway, words

#: The writer, client 2, is far from n2 and n3. n0 shows old values to readers.
STALE_READS: dict[str, Any] = {
    "timeline": "at 0.5 s slow client 2 -> n2 by 300 ms; at 0.5 s slow client 2 -> n3 by 300 ms; "
    "at 0.5 s slow client 1 - n1 by 20 ms; never heal",
    "liars": ["n0"],
    "lies": ["stale"],
}
Call = Callable[[Any], Awaitable[Any]]


async def get_after_read_ahead(reader: Any) -> Any:
    async with reader.scope():
        await reader.get("other")
        return await reader.get("price")


def set_to(value: bytes) -> Call:
    return lambda writer: writer.set("price", value)


def set_field(value: bytes) -> Call:
    return lambda writer: writer.map_("price").set("tea", value)


#: The namespace, the changes that follow each other, and the read at each event.
CASES: dict[str, tuple[str, list[Call], Call]] = {
    "set": ("default", [set_to(b"1"), set_to(b"2")], lambda reader: reader.get("price")),
    "delete": ("default", [set_to(b"1"), lambda writer: writer.delete("price")], lambda reader: reader.get("price")),
    "get_many": ("default", [set_to(b"1"), set_to(b"2")], lambda reader: reader.get_many(["other", "price"])),
    "a scope's read-ahead": ("default", [set_to(b"1"), set_to(b"2")], get_after_read_ahead),
    "a map": ("maps", [set_field(b"1"), set_field(b"2")], lambda reader: reader.map_("price").items()),
}


@pytest.mark.parametrize("name", CASES)
def test_the_read_after_the_last_event_is_not_old(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    namespace, changes, read = CASES[name]

    async def old_copies(cluster: Any) -> int:
        reader, writer = [await cluster.client(namespace=namespace) for _ in range(2)]
        count = 0
        async with reader.watch("price") as watch:
            for change in changes * 3:
                writing, copy = asyncio.ensure_future(change(writer)), "no event"
                while await watch.next(3) is not None:
                    copy = await read(reader)
                await writing
                count += copy != await read(reader)
        return count

    assert sim.check(old_copies, [0], **STALE_READS) == [0]
    monkeypatch.setattr(Repeats, "hear", lambda *_: None)
    assert sim.check(old_copies, [0], **STALE_READS)[0] > 0


def test_without_faults_no_event_comes_again_and_no_read_waits() -> None:
    async def program(cluster: Any) -> tuple[int, bool]:
        reader, writer = await cluster.client(), await cluster.client()
        count, longest_s = 0, 0.0
        async with reader.watch("k") as watch:
            for call in (writer.set("k", b"1"), writer.set("k", b"2", ttl=0.03), writer.delete("k")):
                writing = asyncio.create_task(call)
                while await watch.next(3) is not None:
                    began_s = time.monotonic()
                    await reader.get("k")
                    count, longest_s = count + 1, max(longest_s, time.monotonic() - began_s)
                await writing
        return count, longest_s < 0.2

    assert sim.check(program, [0], faults=0, round_trip_ms=20) == [(3, True)]


@pytest.mark.parametrize("namespace", ["counters", "maps", "sets", "siblings"])
def test_without_faults_no_event_of_a_field_comes_again(namespace: str) -> None:
    async def program(cluster: Any) -> list[int]:
        reader, writer = [await cluster.client(namespace=namespace) for _ in range(2)]
        fields, members = writer.map_("k"), writer.set_("k")
        changes, reads = {
            "counters": ([writer.counter("k").add] * 3, [reader.counter("k").value]),
            "maps": (
                [partial(fields.set, "a", b"1"), partial(fields.set, "b", b"2"), partial(fields.remove, "a")],
                [reader.map_("k").items, partial(reader.map_("k").get, "a")],
            ),
            "sets": (
                [partial(members.add, "a"), partial(members.add, "b"), partial(members.remove, "a")],
                [reader.set_("k").members, partial(reader.set_("k").contains, "a")],
            ),
            "siblings": ([partial(writer.siblings("k").write, b"1")] * 3, [reader.siblings("k").read]),
        }[namespace]
        late_counts = []
        async with reader.watch("k") as watch:
            for change in (*changes, writer.clear):
                await change()
                assert await watch.next(3) is not None
                while await watch.next(0.15) is not None:
                    pass
                for read in reads:
                    await read()
                late_counts.append(int(await watch.next(3) is not None))
        return late_counts

    assert sim.check(program, [0], faults=0, round_trip_ms=2) == [[0] * 4]


def test_no_member_comes_again_after_the_event_of_its_keys_expiry() -> None:
    async def program(cluster: Any) -> None:
        reader, writer = [await cluster.client(namespace="sets") for _ in range(2)]
        async with reader.watch(key="online", expired=True) as watch:
            await writer.set_("online", ttl=1).add("ada")
            _, added, ended = [await watch.next(3) for _ in range(3)]
            assert (added.field, ended.expired) == ("ada", True)
            assert await reader.set_("online").members() == set()
            assert await watch.next(10) is None

    sim.check(program, [0], faults=0)


def test_no_member_comes_again_after_its_key_has_begun_again() -> None:
    async def program(cluster: Any) -> None:
        reader, writer = [await cluster.client(namespace="sets") for _ in range(2)]
        async with reader.watch(key="online") as watch:
            await writer.set_("online", ttl=1).add("ada")
            assert [(await watch.next(3)).field for _ in range(2)] == [None, "ada"]
            await asyncio.sleep(1.5)
            assert await reader.set_("online").members() == set()
            await writer.set_("online").add("bob")
            assert [(await watch.next(3)).field for _ in range(2)] == [None, "bob"]
            assert await watch.next(10) is None

    sim.check(program, [0], faults=0)


def test_a_time_to_live_does_not_make_the_watch_look_at_each_member() -> None:
    async def program(cluster: Any) -> None:
        reader, writer = [await cluster.client(namespace="sets") for _ in range(2)]
        online = writer.set_("online")
        async with reader.watch(key="online") as watch:
            for number in range(30):
                await online.add(str(number))
                await online.expire("1h")
                while await watch.next(0.2) is not None:
                    pass

    with mock.patch.object(repeats, "_ends_field", wraps=repeats._ends_field) as looks:
        sim.check(program, [0], faults=0, round_trip_ms=2)
    assert 0 < looks.call_count <= 60


async def test_no_member_comes_again_after_a_gap_that_hides_its_end() -> None:
    async with LocalCluster(tls=False, writers=["default", "eve"]) as cluster:
        reader, writer = [await cluster.client(namespace="sets") for _ in range(2)]
        async with reader.watch(key="online") as watch:
            await writer.set_("online").add("ada")
            _, added = [await watch.next(3) for _ in range(2)]
            assert isinstance(added, WatchEvent)
            assert added.field == "ada"
            await cluster._revoke(cluster.writers["eve"].public)
            await writer.set_("online").delete()
            assert not await reader.set_("other").exists()  # The reader learns of the new epoch.
            assert isinstance(await watch.next(3), Gap)
            assert await reader.set_("online").members() == set()
            assert await watch.next(10) is None


def notified_reads(name: str, command: str) -> Call:
    """Return a program that sends `command` at each keyspace event of a gateway. It counts old copies and events."""
    namespace, changes, _ = CASES[name]

    async def program(cluster: Any) -> tuple[int, int]:
        settings = Settings(scripts=False, databases={0: DatabaseNames("default", "maps")})
        gateway = server.RedisGateway(await cluster.client(), settings)
        writer = await cluster.client(namespace=namespace)
        with mock.patch.object(server, "listening", return_value=nullcontext([])):
            await gateway.start()
        events: asyncio.Queue[bytes] = asyncio.Queue()
        notifications = gateway.notifications
        notifications._channels.publish = lambda channel, message: events.put_nowait(channel)
        notifications._ask_for_events = lambda names: True  # As if a client had subscribed.
        notifications.letters = "g$hK"
        await notifications.begin_for([b"__keyspace@0__:price"])
        stage = SimpleNamespace(run_in=lambda _, work: work())
        caller: Any = SimpleNamespace(server=gateway, process=asyncio.get_running_loop(), stage=stage)
        old_count = events_count = 0
        for change in changes * 3:
            writing, copy = asyncio.ensure_future(change(writer)), ["no event"]
            with suppress(TimeoutError):
                while await asyncio.wait_for(events.get(), 3):
                    events_count += 1
                    copy = await Gateway.call(caller, [words(*command.split())])
            await writing
            old_count += copy != await Gateway.call(caller, [words(*command.split())])
        return old_count, events_count

    return program


@pytest.mark.parametrize("command", ["hget price tea", "hgetall price"])
def test_a_gateway_repeats_the_event_of_a_field_only_beside_a_liar(command: str) -> None:
    program = notified_reads("a map", command)
    assert sim.check(program, [0], faults=0) == [(0, 6)]
    assert sim.check(program, [0], **STALE_READS)[0][0] == 0
    with mock.patch.object(Repeats, "hear"):
        assert sim.check(program, [0], **STALE_READS)[0][0] > 0


def test_a_gateway_reports_the_change_of_a_string_once_a_read_shows_it() -> None:
    assert sim.check(notified_reads("delete", "get price"), [0], **STALE_READS) == [(0, 6)]
