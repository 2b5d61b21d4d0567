"""A mirror equals the cluster, or it is stale, or it raises."""

import asyncio
import gc
import os
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from quorumcache import Client, InvalidValue, Misuse, PermissionDenied, SyncClient, Unavailable
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.net.epoch_change import move
from quorumcache.testing import LocalCluster
from sim.machines.environment import signed_by_admin
from tests.client.test_watch_copies import run


async def until(is_done: Callable[[], object], limit_s: float = 100) -> float:
    """Wait for a condition, and return the seconds that this took."""
    began_s = time.monotonic()
    async with asyncio.timeout(limit_s):
        while not is_done():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return time.monotonic() - began_s


async def test_a_mirror_follows_writes_and_deletions(client: Client) -> None:
    await client.set_many({"flag:a": b"1", "flag:b": b"2", "other": b"3"})
    changed: list[Any] = []
    async with client.mirror("flag:", on_change=changed.append) as flags:
        assert flags == {"flag:a": b"1", "flag:b": b"2"}
        await client.set("flag:c", b"3")
        await client.delete("flag:a")
        await until(lambda: len(changed) == 2, 20)
        assert (flags.copy(), flags.is_stale) == ({"flag:b": b"2", "flag:c": b"3"}, False)
        assert (flags[b"flag:b"], b"flag:b" in flags, 7 in flags) == (b"2", True, False)
    assert (len(flags), flags.is_stale) == (2, True)


def test_a_mirror_at_rest_reads_no_values_and_counts_no_hits() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.map_("k").set("a", b"1")
        await cache.set("k", b"1")
        changed: list[str] = []
        async with cache.mirror("k", refresh=5, on_change=changed.append), cache.namespace("maps").mirror(refresh=5):
            await cache.set("k", b"2")
            await asyncio.sleep(10)
        async with cache.mirror("k", refresh=5):
            reads_count = cache.counts["reads_fast"]
            await asyncio.sleep(20)
        assert (changed, cache.counts["reads_fast"], cache.counts["hits"]) == (["k"], reads_count, 0)

    run(program)


@pytest.mark.parametrize(
    ("space", "write", "value"),
    [
        ("exact", lambda cache: cache.set("k", b"v"), b"v"),
        ("counters", lambda cache: cache.counter("k").add(3), 3),
        ("sets", lambda cache: cache.set_("k").add("a"), {"a"}),
        ("maps", lambda cache: cache.map_("k").set("a", b"v"), {"a": b"v"}),
        ("siblings", lambda cache: cache.siblings("k").write(b"v"), [b"v"]),
    ],
)
def test_a_mirror_follows_each_type_of_key_until_it_expires(space: str, write: Any, value: Any) -> None:
    async def program(cluster: Any) -> None:
        cache = (await cluster.client()).namespace(space, ttl=3)
        async with cache.mirror("k") as mirror:
            await write(cache)
            await until(lambda: mirror.get("k") == value, 1)
            await until(lambda: not mirror, 4)

    run(program)


@pytest.mark.parametrize("fault", ["partition client 1 n0 | client 2 n1 n2 n3", "pause n1 n2"])
def test_a_mirror_is_stale_in_an_outage_and_catches_up(fault: str) -> None:
    async def program(cluster: Any) -> None:
        reader, writer = await cluster.client(), await cluster.client()
        await writer.set("k1", b"old")
        await writer.set("k2", b"brief", ttl=15)
        async with reader.mirror("k", refresh="1h") as mirror:
            await asyncio.sleep(2)
            assert await until(lambda: mirror.is_stale) < 10.5
            await asyncio.sleep(15)
            assert mirror.copy() == {"k1": b"old"}
            await until(lambda: not mirror.is_stale)
            await writer.set("k1", b"new")
            await until(lambda: mirror["k1"] == b"new", 1)

    run(program, timeline=f"at 2 s {fault}; at 40 s heal")


def test_a_mirror_reads_the_writes_that_it_missed_in_an_outage() -> None:
    async def program(cluster: Any) -> None:
        reader, writer = await cluster.client(), await cluster.client()
        await writer.set_many({"k1": b"old", "k2": b"old"})
        async with reader.mirror("k", refresh="1h") as mirror:
            await until(lambda: mirror.is_stale)
            await writer.set("k1", b"new")
            await writer.delete("k2")
            await until(lambda: not mirror.is_stale)
            assert mirror.copy() == {"k1": b"new"}

    run(program, timeline="at 2 s cut client 1; at 30 s heal")


def test_a_mirror_does_not_begin_in_an_outage() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await asyncio.sleep(2)
        with pytest.raises(Unavailable):
            await cache.mirror("k").__aenter__()

    run(program, timeline="at 1 s kill n1 n2; never heal")


def test_a_mirror_gets_a_write_that_a_liar_hides_from_its_first_read() -> None:
    async def program(cluster: Any) -> bytes:
        reader, writer = await cluster.client(), await cluster.client()
        await writer.set("k", b"old")
        await asyncio.sleep(1)
        async with reader.mirror("k") as mirror:
            await writer.set("k", b"new")
            await asyncio.sleep(7)
            return mirror["k"]

    links = ("client 2 -> n2 by 300 ms", "client 2 -> n3 by 300 ms", "client 1 - n1 by 20 ms")
    timeline = "".join(f"at 0.5 s slow {link}; " for link in links) + "never heal"
    assert run(program, timeline=timeline, liars=["n0"], lies=["stale"]) == b"new"


def test_an_unreadable_value_or_a_failing_callback_does_not_end_a_mirror() -> None:
    async def program(cluster: Any) -> None:
        reader, writer = await cluster.client(serializer="json"), await cluster.client()
        async with reader.mirror("k", on_change=lambda key: 1 / 0) as mirror:
            await writer.set_many({"k1": b"{no json", "k2": b"2"})
            await until(lambda: len(mirror) == 2)
            assert mirror["k2"] == 2
            for look_up in (lambda: mirror.get("k1"), mirror.copy):
                with pytest.raises(InvalidValue, match="k1"):
                    look_up()
            await writer.set("k1", b"1")
            await asyncio.sleep(1)
            assert mirror.copy() == {"k1": 1, "k2": 2}

    run(program)


def test_a_mirror_keeps_its_bound_and_is_stale_until_all_keys_fit_again() -> None:
    items = {f"k{number}": bytes(10_000) for number in range(30)}

    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        async with cache.mirror("k", bytes_max=100_000, refresh=3) as mirror:
            await cache.set_many(items)
            await asyncio.sleep(8)
            assert (len(mirror), mirror.is_stale) == (9, True)
            with pytest.raises(Misuse, match="bytes_max"):
                await cache.mirror("k", bytes_max=100_000).__aenter__()
            await cache.delete_many(list(items)[:25])
            await until(lambda: not mirror.is_stale)
            assert set(mirror) == set(list(items)[25:])

    run(program)


def test_a_mirror_reads_more_than_its_link_carries_in_one_call() -> None:
    async def program(cluster: Any) -> int:
        reader, writer = await cluster.client(call_timeout=0.05), await cluster.client()
        await writer.set_many({f"k{number}": bytes(100_000) for number in range(100)})
        await asyncio.sleep(3)
        async with reader.mirror("k") as mirror:
            return len(mirror)

    assert run(program, timeline="at 1 s slow client 1 to 1250 kB/s; never heal") == 100


def test_a_mirror_drops_evicted_keys_beside_a_dead_node() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        async with cache.mirror("k", refresh=5) as mirror:
            for number in range(100):
                await cache.set(f"k{number * 7 % 60}", bytes(40_000))
                await asyncio.sleep(0.02)
            await asyncio.sleep(20)
            assert (set(mirror), mirror.is_stale) == ({key async for key in cache.keys("k")}, False)
            assert 0 < len(mirror) < 60

    run(program, timeline="at 0 s kill n0; never heal", memory_mib=0.5, shards=4)


def test_a_mirror_raises_before_its_start_and_after_its_client_is_closed() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        with pytest.raises(Misuse, match="not async"):
            cache.mirror("k", on_change=asyncio.sleep)
        mirror = cache.mirror("k")
        with pytest.raises(Misuse, match="has not begun"):
            mirror.get("k")
        async with mirror:
            with pytest.raises(Misuse, match="only once"):
                await mirror.__aenter__()
            await cache.close()
            with pytest.raises(Misuse, match="closed"):
                mirror.get("k")

    run(program)


def test_a_revocation_ends_the_mirror_of_that_key_and_takes_its_values_from_others() -> None:
    async def program(cluster: Any) -> None:
        ada, eve = [await cluster.client(name, namespace="private") for name in ("ada", "eve")]
        await ada.set("k1", b"good")
        await eve.set("k2", b"bad")
        async with ada.mirror("k", refresh="1h") as kept, eve.mirror("k") as lost:
            before = cluster.configuration
            await move(before, signed_by_admin(amend.revoke_writer(before, "eve")), timeout_s=20, on_progress=bool)
            await until(lambda: kept.copy() == {"k1": b"good"} and not kept.is_stale)
            with pytest.raises(PermissionDenied):
                await until(lambda: not lost.get("k1"))

    run(program, writers=["ada", "eve"], namespaces=[NamespaceInfo("private", readers=("ada", "eve"))])


def test_a_blocking_mirror_follows_changes_while_its_caller_sleeps() -> None:
    def program(cluster: Any) -> list[Any]:
        cache = cluster.sync_client()
        cache.set("k", b"1")
        with cache.mirror("k") as mirror:
            before = mirror["k"]
            cache.set("k", b"2")
            time.sleep(15)
            return [before, mirror["k"], mirror.is_stale]

    assert run(program) == [b"1", b"2", False]


def test_a_blocking_mirror_keeps_its_client_alive() -> None:
    changed = threading.Event()
    with LocalCluster(tls=False, live=True) as cluster:
        mirror = SyncClient(cluster.signed).mirror("k", on_change=lambda _: changed.set())
        gc.collect()
        with mirror:
            cluster.sync_client().set("k", b"v")
            assert changed.wait(10)
            assert mirror["k"] == b"v"


def test_a_blocking_mirror_that_nobody_holds_ends_unless_it_has_on_change() -> None:
    changed = threading.Event()
    with LocalCluster(tls=False, live=True) as cluster:
        cache = cluster.sync_client()
        has_ended = threading.Event()
        cache.mirror("k")._twin._replica._task.add_done_callback(lambda _: has_ended.set())
        kept = weakref.ref(cache.mirror("k", on_change=lambda _: changed.set()))
        gc.collect()
        cache.set("k", b"v")
        assert has_ended.wait(10)
        assert changed.wait(10)
        kept().close()


def in_fork(work: Callable[[], object]) -> str:
    """Return the repr of what `work` returns or raises in a forked process."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            os.write(writing, repr(work()).encode())
        except BaseException as error:  # noqa: BLE001 - the parent's test fails with it
            os.write(writing, repr(error).encode())
        os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        told = pipe.read()
    os.waitpid(child, 0)
    return told


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_blocking_mirror_begins_again_in_a_forked_process() -> None:
    seen: list[Any] = []
    changed = threading.Event()

    def on_change(key: Any) -> None:
        seen.append((key, flags.get(key), "k" in other))
        changed.set()

    def child() -> object:
        cache.set("k1", b"new")
        first = flags["k1"], flags.is_stale
        changed.clear()
        cache.delete("k2")
        changed.wait(10)
        return first, seen

    with LocalCluster(tls=False, live=True) as cluster:
        cache = cluster.sync_client()
        cache.set_many({"k1": b"old", "k2": b"old"})
        with cache.mirror("k", on_change=on_change) as flags, cache.mirror("o") as other:
            assert in_fork(child) == repr(((b"new", False), [("k1", b"new", False), ("k2", None, False)]))
            flags.sync()
            assert (flags.copy(), flags.is_stale) == ({"k1": b"new"}, False)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_on_change_is_called_in_a_forked_process_that_looks_nothing_up() -> None:
    changed = threading.Event()

    def child() -> object:
        cache.set("k", b"new")
        return changed.wait(30)

    with LocalCluster(f=0, tls=False, live=True) as cluster:
        cache = cluster.sync_client()
        with cache.mirror("k", on_change=lambda key: changed.set()):
            assert in_fork(child) == "True"


async def test_each_sync_waits_with_eager_tasks(client: Client) -> None:
    async with client.mirror("eager") as mirror:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        try:
            for number in range(5):
                await client.set("eager", b"%d" % number)
                await mirror.sync()
                assert mirror["eager"] == b"%d" % number
        finally:
            asyncio.get_running_loop().set_task_factory(None)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
async def test_an_async_mirror_raises_in_a_forked_process_until_its_sync(client: Client) -> None:
    async def child() -> object:
        await client.set("forked", b"new")
        with pytest.raises(Misuse, match="before a fork"):
            mirror.get("forked")
        await mirror.sync()
        return mirror.copy()

    async with client.mirror("forked") as mirror:
        assert await asyncio.to_thread(in_fork, lambda: asyncio.run(child())) == repr({"forked": b"new"})


def test_a_mirror_with_a_fallback_begins_in_an_outage_and_catches_up() -> None:
    fallback = {"k1": b"saved", b"k2": b"saved"}

    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.set("k1", b"stored")
        async with cache.mirror("k", fallback=fallback) as mirror:
            assert mirror.copy() == {"k1": b"stored"}
        with pytest.raises(Misuse, match="does not begin with"):
            cache.mirror("flag:", fallback=fallback)
        await asyncio.sleep(3)
        changed: list[Any] = []
        async with cache.mirror("k", fallback=fallback, on_change=changed.append) as mirror:
            assert (mirror.copy(), mirror.is_stale) == ({"k1": b"saved", "k2": b"saved"}, True)
            with pytest.raises(Unavailable):
                await mirror.sync()
            await until(lambda: not mirror.is_stale)
            assert (mirror.copy(), changed) == ({"k1": b"stored"}, ["k1", "k2"])

    run(program, timeline="at 2 s cut client 1; at 40 s heal")


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_gets_the_fallback_before_the_agent_has_ever_run(tmp_path: Path) -> None:
    cache = SyncClient(agent=tmp_path / "a.sock")
    with closing(cache), cache.mirror("k", fallback={"k": b"saved"}) as mirror:
        assert in_fork(lambda: (mirror["k"], mirror.is_stale)) == repr((b"saved", True))


@pytest.mark.parametrize("lie", ["stale", "silent"])
def test_after_sync_a_mirror_shows_each_complete_write_beside_a_liar(lie: str) -> None:
    async def program(cluster: Any) -> None:
        reader, writer = await cluster.client(), await cluster.client()
        async with reader.mirror("k") as mirror:
            for number in range(8):
                items = {"k": b"%d" % number, f"k{number}": b"new"}
                await asyncio.gather(writer.set_many(items), writer.delete(f"k{number - 1}"))
                await mirror.sync()
                assert mirror.copy() == items

    run(program, timeline="at 0 s slow client 2 -> n3 by 300 ms; never heal", liars=["n0"], lies=[lie])


def test_calls_of_sync_share_their_reads_and_raise_if_keys_do_not_fit() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.set("k", b"v")
        await asyncio.sleep(1)
        async with cache.mirror("k", bytes_max=5000) as mirror:
            reads_count = cache.counts["reads_fast"]
            await asyncio.gather(*(mirror.sync() for _ in range(50)))
            assert cache.counts["reads_fast"] == reads_count + 1
            await cache.set("k2", bytes(5000))
            with pytest.raises(Unavailable, match="bytes_max"):
                await mirror.sync()
        with pytest.raises(Misuse, match="closed"):
            await mirror.sync()

    run(program)


def test_an_unreadable_value_goes_when_it_expires() -> None:
    async def program(cluster: Any) -> None:
        reader, writer = await cluster.client(serializer="json"), await cluster.client()
        await writer.set("k", b"{no json", ttl=10)
        async with reader.mirror("k") as mirror:
            assert "k" in mirror
            await until(lambda: "k" not in mirror, 10.5)

    run(program)


def test_on_change_hears_of_a_value_that_compares_equal() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client(serializer="json")
        await cache.map_("k").set("a", 0)
        changed: list[Any] = []
        async with cache.namespace("maps").mirror("k", on_change=changed.append) as mirror:
            await cache.map_("k").set("a", False)
            await asyncio.sleep(10)
            assert (changed, repr(mirror["k"])) == (["k"], "{'a': False}")

    run(program)


async def test_a_star_in_the_prefix_of_a_mirror_warns(client: Client) -> None:
    with pytest.warns(UserWarning, match="star"):
        async with client.mirror("flag:*"):
            pass


def test_an_exact_key_stays_if_a_touch_comes_just_before_its_expiry() -> None:
    """The events of the touches reach the distant mirror after the first expiry."""

    async def program(cluster: Any) -> None:
        writer, reader = [(await cluster.client()).namespace("exact") for _ in range(2)]
        changed: list[Any] = []
        async with reader.mirror("k", on_change=lambda key: changed.append(key in mirror)) as mirror:

            async def prolong(key: str, after_s: float) -> bool:
                await writer.set(key, b"login", ttl=10)
                await asyncio.sleep(after_s)
                return bool(await writer.touch(key, 20))

            assert all(await asyncio.gather(*(prolong(f"k{number}", 8.8 + number / 20) for number in range(4))))
            await asyncio.sleep(10)
            assert (len(mirror), all(changed)) == (4, True)
            await until(lambda: not mirror, 12)

    run(program, round_trip_ms=200)
