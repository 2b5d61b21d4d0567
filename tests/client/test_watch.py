"""Watches over real sockets, with a lying node, as applications use them (docs/python/watching.md)."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorumcache.client import Gap, SyncClient, WatchEvent
from quorumcache.core.client.outcome import Missed, Outcome
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.node.held_watches import HeldWatches
from quorumcache.errors import InvalidValue, Misuse
from quorumcache.testing import LocalCluster

PATIENCE_S = 20.0


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    spaces = [NamespaceInfo("sets", "set"), NamespaceInfo("counters", "counter")]
    async with LocalCluster(tls=False, namespaces=spaces, byzantine={1: "forged-value"}) as running:
        yield running


async def test_changes_come_as_they_happen(cluster: LocalCluster) -> None:
    async with await cluster.client() as client, client.watch("user:", interval=0.01) as watch:
        await client.set("user:1", b"one")
        await client.set("other", b"not watched")
        change = await watch.next(PATIENCE_S)
        assert isinstance(change, WatchEvent)
        assert (change.key, change.field, change.deleted, change.value) == ("user:1", None, False, None)
        assert change.writer == client.writer
        await client.delete("user:1")
        change = await watch.next(PATIENCE_S)
        assert isinstance(change, WatchEvent)
        assert (change.key, change.deleted) == ("user:1", True)
        assert await watch.next(0.05) is None


async def test_changes_have_values_on_request(cluster: LocalCluster) -> None:
    async with (
        await cluster.client(serializer="json") as client,
        client.watch(key="k", values=True, interval=0.01) as watch,
    ):
        await client.set("k", {"a": 1})
        await client.set("k2", {"a": 2})
        async for change in watch:
            assert isinstance(change, WatchEvent)
            assert change.value == {"a": 1}
            break


async def test_a_value_that_no_read_shows_yet_is_waited_for(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If no read shows the value of a change yet, the watch waits for it.

    Nodes tell of a write before it is complete, and a liar may turn a read into a miss.
    """
    async with await cluster.client() as client, client.watch(key="k", values=True, interval=0.01) as watch:
        await client.set("k", b"old")
        assert await watch.next(PATIENCE_S)
        many, lies = client._operations.read_many, [Missed(3), await client.read("k")]

        async def lying(slots: list[bytes]) -> list[Outcome]:
            return [lies.pop()] if slots and lies else await many(slots)

        await client.set("k", b"new")
        monkeypatch.setattr(client._operations, "read_many", lying)
        change = await watch.next(PATIENCE_S)
        assert isinstance(change, WatchEvent)
        assert (change.value, lies) == (b"new", [])


async def test_an_undecodable_value_raises_once_and_the_watch_continues(cluster: LocalCluster) -> None:
    client = await cluster.client()
    async with client.namespace(serializer="json").watch(values=True, interval=0.01) as watch:
        await client.set("k", b"no JSON")
        with pytest.raises(InvalidValue):
            await watch.next(PATIENCE_S)
        await client.set("l", b"1")
        change = await watch.next(PATIENCE_S)
        assert isinstance(change, WatchEvent)
        assert (change.key, change.value) == ("l", 1)


async def test_a_watch_resumes_from_its_token(cluster: LocalCluster) -> None:
    async with await cluster.client() as client:
        async with client.watch(b"", interval=0.01) as watch:
            await client.set("a", b"1")
            first = await watch.next(PATIENCE_S)
            assert isinstance(first, WatchEvent)
            assert first.key == b"a"
            token = watch.token
        await client.set("b", b"2")
        async with await cluster.client() as another, another.watch(b"", resume=token, interval=0.01) as later:
            keys = []
            while (change := await later.next(0.05 if b"b" in keys else PATIENCE_S)) is not None:
                assert isinstance(change, WatchEvent)
                keys.append(change.key)
            assert sorted(keys) in ([b"b"], [b"a", b"b"])  # The liar's feed may make the watch repeat a change.
        for wrong in ("", "no token", token[:-4], token + "x" * 100_000):
            with pytest.raises(Misuse):
                client.watch(b"", resume=wrong)
        with pytest.raises(Misuse, match="other keys"):
            client.watch(b"a", resume=token)


async def test_restarted_nodes_cause_a_gap() -> None:
    # A watch returns to a restarted node within op_time.
    cluster = LocalCluster(
        tls=False, max_skew=0.02, op_time=1.5, grace=0.05, byzantine={1: "forged-value"}, namespaces=()
    )
    async with cluster, await cluster.client() as client, client.watch(interval=0.01) as watch:
        for node in (0, 2):
            await cluster.kill(node)
            await cluster.restart(node)
        assert isinstance(await watch.next(PATIENCE_S), Gap)
        await client.set("k", b"v")
        while (change := await watch.next(PATIENCE_S)) is not None:
            if isinstance(change, WatchEvent) and change.key == "k" and not change.deleted:
                break
        assert change is not None


async def test_fields_have_their_names(cluster: LocalCluster) -> None:
    async with await cluster.client() as client:
        async with client.within("sets").watch(key="tags", interval=0.01) as watch:
            await client.set_("tags").add("red")
            seen = [await watch.next(PATIENCE_S), await watch.next(PATIENCE_S)]
            assert {(c.key, c.field, c.deleted) for c in seen if isinstance(c, WatchEvent)} == {
                ("tags", None, False),
                ("tags", "red", False),
            }
            await client.set_("tags").remove("red")
            change = await watch.next(PATIENCE_S)
            assert isinstance(change, WatchEvent)
            assert (change.field, change.deleted) == ("red", True)
        async with client.within("counters").watch(interval=0.01) as watch:
            await client.counter("hits").add()
            change = await watch.next(PATIENCE_S)
            assert isinstance(change, WatchEvent)
            assert (change.key, change.field) == ("hits", None)


async def test_the_blocking_client_watches_as_well(cluster: LocalCluster) -> None:
    def use() -> list[object]:
        key = cluster.writers["default"]
        with SyncClient(cluster.signed, key=key) as client, client.watch("a", interval=0.01) as watch:
            client.set("a1", b"v")
            client.set("a2", b"v")
            seen = [next(watch).key, next(watch).key]  # type: ignore[union-attr]
            assert watch.next(0.05) is None
            assert watch.token
            watch.close()
            return [*seen, *watch]

    assert sorted(map(str, await asyncio.to_thread(use))) == ["a1", "a2"]


async def test_misuse_of_a_watch_gives_clear_errors(cluster: LocalCluster) -> None:
    async with await cluster.client() as client:
        with pytest.raises(Misuse, match="not both"):
            client.watch("a", key="b")
        with pytest.raises(InvalidValue, match="interval"):
            client.watch(interval=0)
        with pytest.raises(Misuse, match="not begun"):
            _ = client.watch().token


def questions(cluster: LocalCluster) -> int:
    """Return how often the honest nodes were asked for changes."""
    return sum(cluster.node(i).node.request_counts.get("Changes", 0) for i in (0, 2, 3))


async def test_a_watch_that_sees_no_change_asks_nothing(cluster: LocalCluster) -> None:
    async with await cluster.client() as client, client.watch("user:", interval=0.01) as watch:
        while not all(len(cluster.node(i)._waiting) for i in (0, 2, 3)):
            assert await watch.next(0.05) is None
        before = questions(cluster)
        await client.set("other", b"v")
        for _ in range(10):
            assert await watch.next(0.05) is None
        assert questions(cluster) == before
        await client.set("user:1", b"v")
        assert isinstance(await watch.next(PATIENCE_S), WatchEvent)


async def test_a_watch_polls_nodes_that_cannot_keep_its_request_open(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node usually keeps a watch's request open until a key changes.

    It does not if it has protocol version 1, or too many open requests.
    """
    monkeypatch.setattr(HeldWatches, "hold", lambda *_: False)
    async with await cluster.client() as client, client.watch("user:", interval=0.01) as watch:
        assert await watch.next(0.05) is None
        await client.set("user:1", b"v")
        change = await watch.next(PATIENCE_S)
        assert isinstance(change, WatchEvent)
        assert change.key == "user:1"


async def test_closing_a_watch_ends_the_callers_wait(cluster: LocalCluster) -> None:
    async with await cluster.client() as client, client.watch("user:") as watch:
        waiting = asyncio.create_task(watch.next(PATIENCE_S))
        await asyncio.sleep(0.05)
        watch.close()
        assert await waiting is None
