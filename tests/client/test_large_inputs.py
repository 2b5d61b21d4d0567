"""Large values are not sent needlessly. Calls with too many keys are refused before any work."""

import asyncio
import random
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

import sim
from quorumcache import Misuse
from quorumcache.client.collections.handle import FIELDS_IN_CALL_MAX
from quorumcache.core.client import known_values
from quorumcache.core.client.known_values import KNOWN_BYTES_MIN, UNUSED_US_MAX, KnownValue, KnownValues
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.flow.known_budget import BUDGET_VARIABLE, share_budget
from quorumcache.driver.namespace.operations import MANY_MAX, operations_of
from quorumcache.testing import LocalCluster
from quorumcache.wire import frame

NODES = 4
LARGE = 16 * KNOWN_BYTES_MIN


def sent_bytes(program: Callable[[Any], Any], kind: str) -> float:
    """Return the bytes of all messages for the reads or the writes of `program`."""
    summary = sim.run(program=program, faults=0).summary()
    assert summary["ok"] == summary["ops"] > 0
    return summary[f"{kind}_bytes"] * summary[f"{kind}_ops"]


def known_of(client: Any) -> KnownValues:
    return operations_of(client).engine._core.known_values


def read_twice(known: KnownValues, slot: bytes, size: int, now_us: int = 0) -> None:
    for _ in range(2):
        known.note(slot, KnownValue(b"digest", b"", bytes(size), now_us), trip_us=0)


# --- exact batches ---


def test_an_exact_set_many_sends_each_value_once_to_each_node() -> None:
    items = {f"page:{number}": random.Random(number).randbytes(50_000) for number in range(64)}

    async def program(cluster: Any) -> None:
        await (await cluster.client(namespace="exact")).set_many(items)

    assert sent_bytes(program, "write") < 1.25 * NODES * sum(map(len, items.values()))


def test_concurrent_exact_sets_send_each_value_once_to_each_node() -> None:
    value = random.Random(1).randbytes(300_000)

    async def program(cluster: Any) -> None:
        cache = await cluster.client(namespace="exact")
        await cache.set("warm", value)
        await asyncio.gather(*(cache.set(f"report:{number}", value) for number in range(12)))

    assert sent_bytes(program, "write") < 1.25 * NODES * 13 * len(value)


def test_changes_in_further_batches_start_from_the_stored_values() -> None:
    items = {f"log:{number}": bytes([number]) * 300_000 for number in range(8)}

    async def program(cluster: Any) -> None:
        writer, cache = await cluster.client(namespace="exact"), await cluster.client(namespace="exact")
        await writer.set_many(items)
        await asyncio.gather(*(cache.append(key, b"end") for key in items))
        assert await writer.get_many(items) == {key: value + b"end" for key, value in items.items()}

    sim.check(program, seeds=[0], faults=0, liars=0)


# --- known values ---


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_repeated_reads_do_not_fetch_a_large_value_again(namespace: str) -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client(namespace=namespace)
        await cache.set("k", bytes(LARGE))
        for _ in range(40):
            assert await cache.get("k") == bytes(LARGE)

    assert sent_bytes(program, "read") < 8 * LARGE


@pytest.mark.parametrize("verify", [False, True])
@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_reads_of_known_values_follow_the_changes_of_another_client(namespace: str, verify: bool) -> None:
    async def program(cluster: Any) -> None:
        writer = await cluster.client(namespace=namespace)
        reader = await cluster.client(namespace=namespace, verify=verify)
        await writer.set("small", b"s")
        for value, ttl in ((b"1" * LARGE, None), (b"2" * LARGE, None), (b"3" * LARGE, 30)):
            await writer.set("k", value, ttl=ttl)
            for _ in range(12):
                assert await reader.get_many(["k", "small", "missing"]) == {"k": value, "small": b"s"}
            assert known_of(reader).size_bytes >= LARGE
        await asyncio.sleep(40)
        assert await reader.get("k") is None

    sim.check(program, seeds=[0], faults=0, liars=1)


def test_a_client_drops_values_that_it_deletes_or_no_longer_reads() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.set_many(dict.fromkeys("ab", bytes(LARGE)))
        for _ in range(12):
            await cache.get_many(["a", "b"])
        assert len(known_of(cache).by_slot) == 2
        await cache.delete("a")
        assert len(known_of(cache).by_slot) == 1
        for _ in range(UNUSED_US_MAX // 1_000_000 + 3):  # The simulator skips the timers of an idle client.
            await asyncio.sleep(1)
            await cache.get("a")
        assert known_of(cache).size_bytes == 0

    sim.check(program, seeds=[0], faults=0, liars=0)


@pytest.mark.parametrize(("count", "size"), [(1, 40_000), (12, 900_000)])
def test_values_that_change_often_take_one_round_trip_to_distant_nodes(count: int, size: int) -> None:
    async def program(cluster: Any) -> None:
        writer, reader = await cluster.client(), await cluster.client()
        for version in range(3):
            await writer.set_many(items := {f"k{number}": bytes([version]) * size for number in range(count)})
            for _ in range(2):
                began_s = time.monotonic()  # Virtual time.
                assert await reader.get_many(items) == items
                assert version == 0 or time.monotonic() - began_s < 0.12

    sim.check(program, seeds=[0], faults=0, liars=0, round_trip_ms=80)


def test_pages_are_kept_at_their_second_read_however_distant_the_nodes_are() -> None:
    value = random.Random(1).randbytes(2_000_000)

    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.set("k", value)
        for is_kept in (False, True):
            assert await cache.get("k") == value
            assert (known_of(cache).size_bytes > 0.98 * len(value)) == is_kept

    sim.check(program, seeds=[0], faults=0, liars=0, round_trip_ms=80)


def test_a_value_above_the_budget_still_travels_less_than_at_its_first_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_values, "KNOWN_BYTES_MAX", 3_200_000)
    value = random.Random(1).randbytes(4_000_000)

    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.set("k", value)
        for _ in range(10):
            assert await cache.get("k") == value

    assert sent_bytes(program, "read") < 8 * len(value)


async def test_a_repeated_hit_holds_two_copies_of_a_large_result_at_most() -> None:
    value = random.Random(1).randbytes(4_000_000)
    async with LocalCluster(tls=False) as cluster, await cluster.client() as cache:

        @cache.cached(tags=["model"], trust=["default"], cache_timeout=60)
        async def result() -> bytes:
            return value

        for _ in range(2):
            await result()
            assert await result.proof()  # It waits for the store.
        await result()
        tracemalloc.start()
        try:
            assert await result() == value
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        gets_pages = not operations_of(cache).engine.has_sessions  # An agent sends them to its worker each time.
        assert peak_bytes < (2.5 + gets_pages) * len(value)


def test_the_clients_of_a_process_share_one_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BUDGET_VARIABLE, "1")
    first, second, forked = KnownValues(), KnownValues(), KnownValues()
    for known, process in ((first, -1), (second, -1), (forked, -2)):
        share_budget(known, process)
    for slot in (b"a", b"b", b"a", b"c"):
        read_twice(first, slot, 400_000)
    read_twice(second, b"d", 400_000)
    read_twice(forked, b"e", 400_000)
    assert [list(each.by_slot) for each in (first, second, forked)] == [[b"a", b"c"], [], [b"e"]]
    first.drop_unused(UNUSED_US_MAX)
    read_twice(second, b"d", 400_000)
    assert list(second.by_slot) == [b"d"]


def test_a_budget_that_is_no_number_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BUDGET_VARIABLE, "32MB")
    with pytest.raises(Misuse, match="whole number of MiB"):
        share_budget(KnownValues(), -1)


# --- too many keys ---


class Unusable:
    def dumps(self, value: object) -> bytes:
        raise SystemExit("a value was serialized")

    def loads(self, data: bytes) -> bytes:
        return data


@pytest.mark.real_time
def test_too_many_keys_are_refused_before_they_are_encoded() -> None:
    """The first key is invalid, so its encoding would raise another error."""
    items = dict.fromkeys(["k" * 100_000, *map(str, range(MANY_MAX))], b"")
    spaces = [NamespaceInfo("maps", type="map"), NamespaceInfo("sets", type="set")]
    with LocalCluster(namespaces=spaces) as cluster:
        cache = cluster.sync_client(serializer=Unusable())
        for call in (cache.set_many, cache.get_many, cache.delete_many):
            with pytest.raises(Misuse, match=f"at most {MANY_MAX}"):
                call(items)
        fields, elements = cache.namespace("maps").map_("m"), cache.namespace("sets").set_("s")
        for change in (lambda: fields.set_many(items), lambda: fields.remove(*items), lambda: elements.add(*items)):
            with pytest.raises(Misuse, match=f"at most {FIELDS_IN_CALL_MAX}"):
                change()


# --- compression ---


async def test_both_sides_of_a_session_compress_with_zstd(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("compression.zstd")
    flags = []
    seal = frame.Sealer.seal

    def noting(sealer: frame.Sealer, payload: bytes) -> bytes:
        sealed = seal(sealer, payload)
        if len(payload) >= LARGE:
            flags.append(sealed[0])
        return sealed

    monkeypatch.setattr(frame.Sealer, "seal", noting)
    async with LocalCluster() as cluster:
        cache = await cluster.client(compress=True)
        await cache.set("k", bytes(LARGE))
        assert await cache.get("k") == bytes(LARGE)
    assert set(flags) == {frame.ZSTD}
