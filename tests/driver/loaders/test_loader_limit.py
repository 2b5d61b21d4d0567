"""If too few nodes answer, uncertain misses are counted or raised, and only a few loaders run at a time."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from quorumcache.client.backing.through import ReadThrough
from quorumcache.client.client import Client
from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Missed, Outcome
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.loaders import loader_limit
from quorumcache.driver.loaders.loader_limit import LoaderLimit
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import Unavailable
from quorumcache.testing import LocalCluster
from tests.support.stores import FakeStore

KEYS = [f"key {i}" for i in range(6)]


class Database(FakeStore):
    """Answers slowly, and records the highest number of queries at a time."""

    running = peak = 0

    async def value(self, key: Key = "") -> bytes:
        self.running += 1
        self.peak = max(self.peak, self.running)
        await asyncio.sleep(0.01)
        self.running -= 1
        return b"row"

    async def load(self, keys: Sequence[Key]) -> dict[Key, bytes]:
        return dict.fromkeys(keys, await self.value())


def answer_reads(monkeypatch: pytest.MonkeyPatch, outcome: Outcome) -> None:
    monkeypatch.setattr(Coordinator, "read", lambda _, slot, token, **named: token.set_result(outcome))


@pytest.fixture
async def limited(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    """A client that runs two loaders at a time during an outage."""
    monkeypatch.setattr(loader_limit, "OUTAGE_S", 60.0)
    async with Client(cluster.signed, key=cluster.writers["default"], outage_loaders_max=2) as client:
        yield client


@pytest.mark.parametrize(("outcome", "peak"), [(Missed(3), 6), (Missed(1), 2), (Failed(UNAVAILABLE, "down"), 2)])
async def test_loaders_are_limited_only_during_an_outage(
    limited: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, outcome: Outcome, peak: int
) -> None:
    answer_reads(monkeypatch, outcome)
    database = Database()
    async with ReadThrough(limited, database) as through:
        for get in (
            through.get,
            lambda key: through.get_many([key]),
            lambda key: limited.get_or_set(key, database.value),
        ):
            database.peak, through._limit._outage_end_s = 0, 0.0
            assert all(await asyncio.gather(*map(get, KEYS)))
            assert database.peak == peak
    assert (limited.counts["outage_loads"], caplog.text.count("so loaders run")) == ((18, 1) if peak == 2 else (0, 0))


async def test_without_a_quorum_loaders_take_turns_and_wait_for_no_lock() -> None:
    database = Database()
    async with (
        LocalCluster(tls=False, max_skew=0.02, namespaces=[NamespaceInfo("locks", "exact")]) as cluster,
        Client(cluster.signed, key=cluster.writers["default"], outage_loaders_max=2) as client,
    ):
        await client.set_many(dict.fromkeys(KEYS, b"cached"))
        for node in (0, 1):
            await cluster.kill(node)
        calls = [client.get_or_set(key, database.value, lock="locks", lock_ttl="1h") for key in KEYS]
        assert await asyncio.gather(*calls) == [b"row"] * 6
    assert database.peak <= 2


async def test_a_loader_that_running_loaders_need_may_exceed_the_limit(
    limited: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer_reads(monkeypatch, Missed(1))
    load = Database().value

    async def page() -> Any:
        await load()  # Meanwhile the loader of "queued" begins to wait.
        return await limited.get_or_set("queued", load) + await limited.get_or_set("inner", load)

    calls = [limited.get_or_set("a", page), limited.get_or_set("b", page), limited.get_or_set("queued", load)]
    assert await asyncio.gather(*calls) == [b"rowrow", b"rowrow", b"row"]


async def test_the_wait_is_bounded_and_no_permit_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loader_limit, "LOADER_WAIT_S_MAX", 0.001)
    monkeypatch.setattr(loader_limit, "OUTAGE_S", 60.0)
    limit = LoaderLimit(1)
    limit.note_outage()
    for _ in range(2):
        async with limit.admit(asyncio.Event()):
            with pytest.raises(Unavailable, match="outage_loaders_max"):
                await limit.admit(asyncio.Event()).__aenter__()
    assert limit.counts == {"outage_loads": 2, "outage_loads_refused": 2}


async def test_an_uncertain_miss_is_counted_and_a_strict_client_raises(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Client(cluster.signed, key=cluster.writers["default"], strict=True) as strict:
        assert await strict.get("k") is None
        answer_reads(monkeypatch, Missed(1))
        lenient = strict.namespace(strict=False)
        assert await lenient.get("k") is None
        assert await strict.get("k", strict=False) is None
        assert strict.counts["reads_missed_uncertain"] == 2
        for read in (
            strict.get("k"),
            strict.get_many(["k"]),
            strict.exists("k"),
            strict.ttl("k"),
            strict.touch("k", 1),
            strict.near(staleness=1).get("k"),
            strict.get_or_set("k", bytes, on_unavailable="raise"),
            strict.within("default").get("k"),
            lenient.namespace(strict=True).get("k"),
        ):
            with pytest.raises(Unavailable, match="only 1 nodes vouch"):
                await read


async def test_a_miss_in_mode_primary_is_no_outage() -> None:
    async with LocalCluster(tls=False, max_skew=0.02, namespaces=[NamespaceInfo("quick", mode="primary")]) as cluster:
        client = (await cluster.client()).namespace("quick", strict=True)
        assert await client.get("k") is None
        assert client.counts["reads_missed_uncertain"] == 0
