"""A caller who follows a feed of server-sent events has a right copy, or is told that it is stale."""

import asyncio
import json
import shutil
import subprocess
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes

import aiohttp
import pytest

from quorumcache import Client, Misuse, PermissionDenied
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.gateway import change_log, feeds, http_entries
from quorumcache.gateway.feeds import Caller, Feeds
from quorumcache.gateway.http import HttpGateway
from quorumcache.gateway.requests import RefusedRequest
from quorumcache.net.epoch_change import move
from quorumcache.testing import LocalCluster
from sim.machines.environment import signed_by_admin
from tests.client.test_watch_copies import run

FEED = {"Accept": "text/event-stream"}
Event = tuple[str, Any]


class Events:
    """Parses the chunks of a feed."""

    def __init__(self, chunks: Caller | aiohttp.ClientResponse) -> None:
        self._chunks = chunks.chunks() if isinstance(chunks, Caller) else chunks.content.iter_any()
        self._unread = b""

    async def next(self) -> Event:
        while b"\n\n" not in self._unread:
            self._unread += await asyncio.wait_for(anext(self._chunks), 60)
        event, _, self._unread = self._unread.partition(b"\n\n")
        name, data = event.decode().splitlines()
        return name.removeprefix("event: "), json.loads(data.removeprefix("data: "))

    async def until(self, last: str) -> list[Event]:
        """Return the events before the next one that is called `last`."""
        events = []
        async with asyncio.timeout(100):
            while (event := await self.next())[0] != last:
                events.append(event)
        return events


def brief(events: list[Event]) -> list[str]:
    return [" ".join(filter(None, (name, data.get("key"), data.get("value")))) for name, data in events]


@asynccontextmanager
async def served() -> AsyncIterator[tuple[Client, HttpGateway, aiohttp.ClientSession]]:
    async with LocalCluster(f=0, tls=False) as cluster:
        client = await cluster.client()
        await (gateway := HttpGateway(client, host="127.0.0.1", port=0)).start()
        try:
            async with aiohttp.ClientSession(f"http://127.0.0.1:{gateway.port}") as http:
                yield client, gateway, http
        finally:
            await gateway.stop()


async def test_a_feed_sends_the_keys_and_their_changes_until_an_orderly_stop() -> None:
    text = b"k\n\nevent: reset\r\ndata: \xff"
    async with served() as (client, gateway, http):
        await client.set_many({text: text, "other": b"1"})
        async with http.get("/v1/default/?prefix=k", headers=FEED) as response:
            assert (response.content_type, response.headers["X-Accel-Buffering"]) == ("text/event-stream", "no")
            events = Events(response)
            (reset, _), (put, entry) = await events.until("ready")
            assert (reset, put) == ("reset", "put")
            assert unquote_to_bytes(entry["key"]) == unquote_to_bytes(entry["value"]) == text
            async with http.get(f"/v1/default/{entry['key']}") as read:
                assert (read.headers["ETag"], read.headers["Quorumcache-Writer"]) == (entry["etag"], entry["writer"])
            assert entry["writer"] == (await client.get(text, with_writer=True)).writer
            await client.delete(text)
            assert await events.next() == ("delete", {"key": entry["key"]})
            assert await gateway.drain() == 0
            assert await events.next() == ("stale", {})
            assert await response.read() == b""


async def test_each_type_has_the_members_of_its_get_in_a_feed_and_in_a_listing() -> None:
    async with served() as (client, _, http):
        await client.counter("k").add(3)
        await client.set_("k").add("a b")
        await client.map_("k").set("a b", b"\xff")
        await client.siblings("k").write(b"\xff")
        for space in ("counters", "sets", "maps", "siblings"):
            entry = {"key": "k"} | await (await http.get(f"/v1/{space}/k")).json()
            async with http.get(f"/v1/{space}/", headers=FEED) as response:
                assert await Events(response).until("ready") == [("reset", {}), ("put", entry)]
            assert (await (await http.get(f"/v1/{space}/?values=1")).json())["entries"] == [entry]


async def test_a_listing_with_values_cuts_its_pages_and_loses_no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_entries, "PAGE_BYTES_MAX", 2500)
    items = {f"k{number}": "v" * (5000 if number == 3 else 1000) for number in range(9)}
    async with served() as (client, _, http):
        await client.set_many({key: value.encode() for key, value in items.items()})
        found, asked = [], {"values": "1"}
        while asked.get("cursor", "") is not None:
            page = await (await http.get("/v1/default/", params=asked)).json()
            assert len(page["keys"]) == len(page["entries"]) <= 2
            found += [(entry["key"], entry["value"]) for entry in page["entries"]]
            asked["cursor"] = page["cursor"]
        assert sorted(found) == list(items.items())


async def test_a_wrong_request_gets_an_error_and_a_caller_who_leaves_ends_its_feed() -> None:
    async with served() as (_, gateway, http):
        for path, headers in (("default/?limit=1", FEED), ("none/", FEED), ("default/?values=yes", {})):
            async with http.get(f"/v1/{path}", headers=headers) as response:
                assert (response.status, (await response.json())["error"]) == (400, "misuse")
        async with http.get("/v1/default/", headers=FEED) as response:
            await Events(response).until("ready")
            (feed,) = gateway._feeds._feeds.values()
        await asyncio.wait([feed.replica._task], timeout=10)
        assert feed.replica._task.cancelled()
        assert not gateway._feeds._feeds


async def test_the_error_for_a_weak_tag_names_the_proxy() -> None:
    async with served() as (_, _, http):
        created = await http.put("/v1/exact/k", data=b"7", headers={"If-None-Match": "*"})
        async with http.put("/v1/exact/k", data=b"6", headers={"If-Match": "W/" + created.headers["ETag"]}) as refused:
            assert refused.status == 412
            assert "gzip off" in (await refused.json())["detail"]


def test_callers_share_the_reads_and_a_slow_one_gets_only_the_latest_value() -> None:
    async def program(cluster: Any) -> None:
        cache, shared = await cluster.client(), Feeds()
        async with shared.joined(cache._operations, b"k") as first:
            fast = Events(first)
            await cache.set("k", b"0")
            await asyncio.sleep(10)
            await fast.until("ready")
            counts = cache.counts
            async with shared.joined(cache._operations, b"k") as second:
                slow = Events(second)
                assert brief(await slow.until("ready")) == ["reset", "put k 0"]
                assert cache.counts == counts
                for number in "123":
                    await cache.set("k", number.encode(), ttl=20)
                    assert brief([await fast.next()]) == [f"put k {number}"]
                assert brief([await slow.next()]) == ["put k 3"]
                assert [await slow.next() for _ in range(2)] == [("ready", {}), ("delete", {"key": "k"})]

    run(program)


def test_slow_callers_hold_no_copies_of_a_large_event() -> None:
    async def program(cluster: Any) -> None:
        cache, shared = await cluster.client(), Feeds()
        await cache.set("k", bytes(300_000))
        async with AsyncExitStack() as stack:
            callers = [await stack.enter_async_context(shared.joined(cache._operations, b"k")) for _ in range(10)]
            streams = [caller.chunks() for caller in callers]
            tracemalloc.start()
            stack.callback(tracemalloc.stop)
            for stream in streams:
                await anext(stream)
            assert tracemalloc.get_traced_memory()[0] < 2 * feeds.CHUNK_BYTES * len(callers)
            async with shared.joined(cache._operations, b"k") as caller:
                assert brief(await Events(caller).until("ready")) == ["reset", "put k " + "%00" * 300_000]

    run(program)


def test_a_caller_who_has_missed_too_many_deletions_begins_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_log, "DELETIONS_KEPT", 2)

    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.set_many({"k": b"kept", "k0": b"old"})
        async with Feeds().joined(cache._operations, b"k") as caller:
            events = Events(caller)
            await events.until("ready")
            for number in range(20):
                await cache.delete(f"k{number}")
                await cache.set(f"k{number + 1}", b"new")
                await asyncio.sleep(0.5)
            assert brief(await events.until("ready")) == ["reset", "put k kept", "put k20 new"]
            assert len(caller._feed.log._changes) < 10

    run(program)


def test_a_feed_begins_in_an_outage_and_tells_of_the_next() -> None:
    async def program(cluster: Any) -> None:
        reader, writer = await cluster.client(), await cluster.client()
        await asyncio.sleep(2)
        await writer.set("k", b"old")
        async with Feeds().joined(reader._operations, b"k") as caller:
            events = Events(caller)
            assert brief(await events.until("ready")) == ["reset", "stale", "put k old"]
            assert brief(await events.until("stale")) == ["ready", "ready"], "the state is the heartbeat"
            await writer.delete("k")
            assert [x for x in brief(await events.until("ready")) if x != "stale"] == ["delete k"]

    run(program, timeline="at 1 s cut client 1; at 20 s heal; at 50 s cut client 1; at 70 s heal")


def test_a_feed_ends_as_stale_when_the_gateway_loses_its_right() -> None:
    async def program(cluster: Any) -> None:
        eve, shared = await cluster.client("eve", namespace="private"), Feeds()
        async with shared.joined(eve._operations, b"k") as caller:
            before = cluster.configuration
            await move(before, signed_by_admin(amend.revoke_writer(before, "eve")), timeout_s=20, on_progress=bool)
            assert [chunk async for chunk in caller.chunks()][-1].endswith(b"event: stale\ndata: {}\n\n")
            with pytest.raises(PermissionDenied):
                await shared.joined(eve._operations, b"k").__aenter__()

    run(program, writers=["ada", "eve"], namespaces=[NamespaceInfo("private", readers=("ada", "eve"))])


def test_feeds_keep_their_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in (("CALLERS_MAX", 2), ("FEEDS_MAX", 1), ("FEED_BYTES_MAX", 5000)):
        monkeypatch.setattr(feeds, name, limit)

    async def program(cluster: Any) -> None:
        cache, shared = await cluster.client(), Feeds()
        operations = cache._operations
        await cache.set("large", bytes(2000))
        with pytest.raises(Misuse, match="longer prefix"):
            await shared.joined(operations, b"large").__aenter__()
        async with shared.joined(operations, b"k") as caller:
            with pytest.raises(RefusedRequest, match="1 prefixes"):
                await shared.joined(operations, b"other").__aenter__()
            async with shared.joined(operations, b"k"):
                with pytest.raises(RefusedRequest, match="2 callers"):
                    await shared.joined(operations, b"k").__aenter__()
            events = Events(caller)
            await events.until("ready")
            await cache.set("k", bytes(2000))
            assert await events.next() == ("stale", {})

    run(program)


@pytest.mark.parametrize(
    ("accept", "is_feed"),
    [("text/event-stream;q=0", False), ("a/b, Text/Event-Stream; q=0.1", True), ("text/event-stream; Q=0.00", False)],
)
async def test_a_caller_that_refuses_a_feed_gets_a_listing(accept: str, is_feed: bool) -> None:
    async with served() as (_, _, http), http.get("/v1/default/", headers={"Accept": accept}) as response:
        assert (response.status, response.content_type == "text/event-stream") == (200, is_feed)


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
def test_the_manuals_javascript_takes_any_key_and_notices_silence() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/http.md").read_text()
    program = f"""
        import {{ mock }} from "node:test";
        mock.timers.enable();
        const feeds = [];
        class EventSource extends EventTarget {{ constructor() {{ super(); feeds.push(this); }} close() {{}} }}
        const send = (name, data = "{{}}") => feeds[0].dispatchEvent(new MessageEvent(name, {{ data }}));
        {page.partition("```js")[2].partition("```")[0]}
        send("put", '{{"key": "%FF"}}');
        for (let beat = 0; beat < 10; beat++) {{ send("ready"); mock.timers.tick({feeds.IDLE_S_MAX * 1000}); }}
        const before = [isStale, flags.size, feeds.length];
        for (let second = 0; second < 30; second++) mock.timers.tick(1000);
        console.log(JSON.stringify([...before, isStale, feeds.length]));
    """
    command = ["node", "--input-type=module"]
    done = subprocess.run(command, input=program, capture_output=True, text=True, timeout=60, check=True)
    assert json.loads(done.stdout) == [False, 1, 1, True, 2]
