"""Near caches: values are never older than the caller allows, and the caller sees its own writes at once."""

import asyncio
import time
from types import SimpleNamespace
from typing import cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.client import Client, NearCache, SyncClient
from quorumcache.core.client.outcome import Found, Missed, Outcome
from quorumcache.driver.namespace.encoding import Encoding
from quorumcache.driver.values.serializers import BytesSerializer
from quorumcache.errors import InvalidKey, Misuse, Unavailable
from quorumcache.testing import LocalCluster


class Clock:
    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


# --- the limit for old values, on a simulated clock ---


class History:
    """One key of a cluster, and a client whose reads take time. It remembers which value the key had when."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.values: list[tuple[float, bytes | None]] = [(0.0, None)]
        self.configuration = SimpleNamespace(f=1)
        self.knows_cluster = True
        self._operations = self
        self.serializer = BytesSerializer()
        self.takes_s = (0.0, 0.0)
        self.is_raced = False

    def write(self) -> None:
        self.values.append((self.clock.now_s, b"%d" % len(self.values) if len(self.values) % 3 else None))

    def held_between(self, from_s: float, to_s: float) -> set[bytes | None]:
        ends = [at_s for at_s, _ in self.values[1:]] + [float("inf")]
        return {
            value for (at_s, value), end_s in zip(self.values, ends, strict=True) if at_s <= to_s and end_s >= from_s
        }

    def slot(self, key: str) -> bytes:
        return key.encode()

    def count_hits(self, hits_count: int, keys_count: int = 1) -> None:
        pass

    def check_miss(self, outcome: Outcome, strict: bool | None = None) -> None:
        pass

    present, left_s = Encoding.present, Encoding.left_s

    def cluster_us(self) -> int:
        return round(self.clock.now_s * 1e6)

    def bytes_of(self, slot: bytes, found: Found) -> bytes:
        return found.salted

    async def read(self, slot: bytes) -> Outcome:
        before_s, after_s = self.takes_s
        self.clock.now_s += before_s
        value = self.values[-1][1]
        if self.is_raced:
            self.write()
        self.clock.now_s += after_s
        return Missed(4) if value is None else Found(bytes(200), value)

    async def whole(self, slot: bytes, outcome: Outcome) -> Outcome:
        return outcome

    async def read_values(self, slots: list[bytes]) -> list[Outcome]:
        return [await self.read(slot) for slot in slots]


_spans = st.floats(0, 2)
_kinds = st.sampled_from(["wait", "write", "read", "raced read"])
_steps = st.lists(st.tuples(_kinds, _spans))


@pytest.mark.parametrize("many", [False, True])
@settings(deadline=None)
@given(steps=_steps)
def test_reads_are_never_older_than_the_staleness(many: bool, steps: list[tuple[str, float]]) -> None:
    async def run() -> None:
        clock = Clock()
        history = History(clock)
        near = NearCache(cast(Client, history), staleness=1.0, clock=clock)
        for kind, span in steps:
            if kind == "wait":
                clock.now_s += span
            elif kind == "write":
                history.write()
            else:
                history.takes_s = (span / 3, span / 2)
                history.is_raced = kind == "raced read"
                begun_s = clock.now_s
                value = (await near.get_many(["k"])).get("k") if many else await near.get("k")
                assert value in history.held_between(begun_s - 1.0, clock.now_s)

    asyncio.run(run())


# --- on a cluster ---


async def test_reads_come_from_memory_until_they_are_too_old(client: Client, cluster: LocalCluster) -> None:
    clock, other = Clock(), await cluster.client()
    near = NearCache(client, staleness=1.0, clock=clock)
    assert await near.get("k") is None
    await other.set("k", b"1")
    assert await near.get("k", b"-") == b"-"  # The miss is cached too.
    clock.now_s += 1.0
    assert await near.get("k") == b"1"
    await other.set("k", b"2")
    assert await near.get("k") == b"1"
    assert await near.get_many(["k", "l"]) == {"k": b"1"}
    clock.now_s += 1.0
    assert await near.get_many(["k", "l"]) == {"k": b"2"}
    assert near.counts["hits"] == 3
    await other.delete("k")
    near.forget("k")
    assert await near.get("k") is None
    near.clear()
    assert near.counts["entries"] == near.counts["bytes"] == 0
    with pytest.raises(InvalidKey):
        await near.get("")


async def test_own_writes_are_seen_at_once(client: Client) -> None:
    near = NearCache(client, staleness=3600)
    for value in (b"1", b"2"):
        await near.set("k", value)
        assert await near.get("k") == value
    await near.set_many({"k": b"3", "l": b"4"})
    assert await near.get_many(["k", "l"]) == {"k": b"3", "l": b"4"}
    await near.delete("k")
    assert await near.get("k") is None
    await near.delete_many(["l"])
    assert await near.get_many(["k", "l"]) == {}


async def test_a_read_that_began_before_a_write_is_not_kept_after_it(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    near, go = NearCache(client, staleness=3600), asyncio.Event()
    read, many = client._operations.read, client._operations.read_many

    async def slow_read(slot: bytes) -> Outcome:
        outcome = await read(slot)
        await go.wait()
        return outcome

    async def slow_many(slots: list[bytes]) -> list[Outcome]:
        outcomes = await many(slots)
        await go.wait()
        return outcomes

    monkeypatch.setattr(client._operations, "read", slow_read)
    monkeypatch.setattr(client._operations, "read_many", slow_many)
    await client.set_many({"k": b"old", "l": b"old"})
    reading = [asyncio.create_task(near.get("k")), asyncio.create_task(near.get_many(["l"]))]
    await asyncio.sleep(0.02)
    await near.set_many({"k": b"new", "l": b"new"})
    go.set()
    await asyncio.gather(*reading)
    assert (await near.get("k"), await near.get("l")) == (b"new", b"new")


async def test_a_slow_read_is_not_kept_after_a_write_even_if_a_second_read_has_ended(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    near, many, go = NearCache(client, staleness=3600), client._operations.read_many, asyncio.Event()

    async def slow_many(slots: list[bytes]) -> list[Outcome]:
        outcomes = await many(slots)
        await go.wait()
        return outcomes

    await client.set("k", b"old")
    monkeypatch.setattr(client._operations, "read_many", slow_many)
    reading = asyncio.create_task(near.get_many(["k"]))
    await asyncio.sleep(0.02)
    monkeypatch.setattr(client._operations, "read_many", many)
    await near.get_many(["k"])
    await near.set("k", b"new")
    go.set()
    await reading
    assert await near.get("k") == b"new"


async def test_get_many_counts_a_remembered_miss_as_get_does(client: Client) -> None:
    await client.set("k", b"v")
    near = NearCache(client, staleness=3600)
    for _ in range(3):
        assert await near.get_many(["k", "missing"]) == {"k": b"v"}
    assert (near.counts["hits"], near.counts["misses"]) == (4, 2)


async def _begin_slow_read(
    client: Client, near: NearCache, *, many: bool = False
) -> tuple[asyncio.Task[object], asyncio.Event]:
    """Begin a read of "k". Return it when the nodes have answered, with the event that lets it go on."""
    name = "read_many" if many else "read"
    read, answered, go = getattr(client._operations, name), asyncio.Event(), asyncio.Event()

    async def slow_read(slots: object) -> object:
        outcome = await read(slots)
        answered.set()
        await go.wait()
        return outcome

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client._operations, name, slow_read)
        reading: asyncio.Task[object] = asyncio.create_task(near.get_many(["k"]) if many else near.get("k"))
        await answered.wait()
    return reading, go


@pytest.mark.parametrize("many", [False, True])
async def test_a_read_that_began_before_clear_is_not_kept(client: Client, many: bool) -> None:
    near = NearCache(client, staleness=3600)
    await client.set("k", b"old")
    reading, go = await _begin_slow_read(client, near, many=many)
    await client.set("k", b"new")
    near.clear()
    go.set()
    await reading
    assert [await near.get("k"), await near.get("k")] == [b"new", b"new"]
    assert near.counts["hits"] == 1


@pytest.mark.parametrize(("later_s", "expected"), [(0.5, b"old"), (1.5, b"new")])
async def test_a_caller_shares_a_read_only_if_it_began_within_the_staleness(
    client: Client, later_s: float, expected: bytes
) -> None:
    clock = Clock()
    near = NearCache(client, staleness=1.0, clock=clock)
    await client.set("k", b"old")
    reading, go = await _begin_slow_read(client, near)
    await client.set("k", b"new")
    clock.now_s += later_s
    asyncio.get_running_loop().call_soon(go.set)
    assert await near.get("k") == expected
    assert await reading == b"old"
    assert await near.get("k") == expected
    assert (near.counts["hits"], near.counts["misses"]) == (1, 2)


async def test_one_read_of_a_key_at_a_time(client: Client) -> None:
    await client.set("k", b"v")
    before = client.counts.get("reads_fast", 0)
    near = NearCache(client, staleness=3600)
    assert set(await asyncio.gather(*[near.get("k") for _ in range(100)])) == {b"v"}
    assert client.counts["reads_fast"] == before + 1


async def test_a_near_cache_stays_within_its_limits_of_entries_and_bytes(client: Client) -> None:
    await client.set_many({f"k{i}": bytes(100) for i in range(20)} | {"large": bytes(10_000)})
    few = NearCache(client, staleness=3600, entries_max=5)
    for i in range(20):
        await few.get(f"k{i}")
        await few.get("k0")
    assert few.counts["entries"] == 5
    hits = few.counts["hits"]
    await few.get_many(["k0", "k19"])
    assert few.counts["hits"] == hits + 2
    small = NearCache(client, staleness=3600, bytes_max=2000)
    await small.get_many([*(f"k{i}" for i in range(20)), "large"])
    assert 0 < small.counts["bytes"] <= 2000
    assert small.counts["entries"] == 3
    assert len(await small.get("large")) == 10_000
    for options in ({"staleness": -1}, {"staleness": float("inf")}, {"staleness": 1, "entries_max": 0}):
        with pytest.raises(Misuse):
            NearCache(client, **options)  # type: ignore[arg-type]


async def test_values_expire_and_each_caller_gets_a_copy(client: Client) -> None:
    clock = Clock()
    near = NearCache(client.namespace(serializer="json"), staleness=3600, clock=clock)
    await near.set("k", {"a": 1}, ttl=60)
    (await near.get("k"))["a"] = 2
    assert await near.get("k") == {"a": 1}
    assert near.counts["misses"] == 1
    clock.now_s += 60
    await near.get("k")
    assert near.counts["misses"] == 2
    await client.namespace(serializer="json").get_or_set("none", lambda: None, 60)
    near.clear()
    assert await near.get("none", "default") is None


async def test_an_outage_raises_once_the_kept_value_is_too_old(failing_cluster: LocalCluster) -> None:
    client = await failing_cluster.client()
    clock = Clock()
    near = NearCache(client, staleness=1.0, clock=clock)
    await near.set("k", b"v")
    assert await near.get("k") == b"v"
    for node in (2, 3):
        await failing_cluster.kill(node)
    assert await near.get("k") == b"v"
    clock.now_s += 1.0
    with pytest.raises(Unavailable):
        await near.get("k")
    await near.close()


def test_for_a_blocking_client(sync_client: SyncClient) -> None:
    near = sync_client.near(staleness=3600)
    near.set("near", b"1")
    assert near.get("near") == near.get("near") == b"1"
    assert near.counts["hits"] == 1
    sync_client.set("near", b"2")
    assert near.get("near") == b"1"
    near.forget("near")
    assert near.get_many(["near", "nothing"]) == {"near": b"2"}
    assert near.get("nothing", b"-") == b"-"
    near.set_many({"near": b"3"})
    assert near.get("near") == b"3"
    near.delete("near")
    assert near.get("near") is None
    near.delete_many(["near"])
    near.clear()
    assert near.counts["entries"] == 0
    near.close()


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="this system has no such clock")
async def test_values_age_while_the_machine_sleeps(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    near = client.near(staleness=60)
    await near.set("k", b"old")
    assert await near.get("k") == b"old"
    await client.set("k", b"new")
    now_ns, slept_ns = time.clock_gettime_ns, 61 * 10**9
    monkeypatch.setattr(
        time, "clock_gettime_ns", lambda clock: now_ns(clock) + slept_ns * (clock == time.CLOCK_BOOTTIME)
    )
    assert await near.get("k") == b"new"
