"""A gateway makes room on full nodes as its policy says."""

import asyncio
import time
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.exceptions import OutOfMemoryError, ResponseError

from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import OutcomeUnknown
from quorumcache.redis_store.executor import commits
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import serving

VALUE = bytes(400_000)


@pytest.mark.parametrize("was_written", [False, True])
async def test_an_unconfirmed_write_takes_effect_once_during_eviction(
    was_written: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unconfirmed(*arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        if was_written:
            await commits.commit(*arguments, **options)
        raise OutcomeUnknown("n1 accepts only writes with a later time")

    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact")], tls=False) as cluster,
        serving(await cluster.client(), maxmemory_policy="allkeys-lru") as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        await r.set("a", 0)
        gateway.executor.eviction._namespaces["exact"].evicted_s = time.monotonic()
        monkeypatch.setattr(commits, "commit", unconfirmed)
        assert await r.pipeline().incr("a").incr("b").execute() == [1, 1]
        assert await r.mget("a", "b") == [b"1", b"1"]


@pytest.mark.parametrize("command", ["RPUSH", "SET"])
async def test_an_unconfirmed_write_does_not_bring_back_keys_that_were_taken(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unconfirmed(*arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        await commits.commit(*arguments, **options)
        await client.namespace("exact").delete_many(["a", "b"])
        raise OutcomeUnknown("too few nodes answered in time")

    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact")], tls=False) as cluster,
        serving(client := await cluster.client(), maxmemory_policy="allkeys-lru") as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        gateway.executor.eviction._namespaces["exact"].evicted_s = time.monotonic()
        monkeypatch.setattr(commits, "commit", unconfirmed)
        with pytest.raises(ResponseError, match="OUTCOMEUNKNOWN"):
            await r.pipeline().execute_command(command, "a", "job").execute_command(command, "b", "job").execute()
        assert await r.exists("a", "b") == 0


async def test_a_full_gateway_keeps_its_jobs_and_refuses_only_the_commands_that_need_room() -> None:
    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact")], bytes_max=4 << 20, tls=False) as cluster,
        serving(await cluster.client()) as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        await r.rpush("queue", "first", "second")
        filling = r.pipeline(transaction=False)
        for number in range(12):
            filling.set(f"page {number}", VALUE)
        *stored, job, deleted = await filling.lpop("queue").delete("page 0").execute(raise_on_error=False)
        assert (stored[0], job, deleted) == (True, b"first", 1)
        assert isinstance(stored[-1], OutOfMemoryError)
        assert "--maxmemory-policy allkeys-lru" in str(stored[-1])
        assert await r.lrange("queue", 0, -1) == [b"second"]


async def test_only_cold_keys_are_evicted_and_only_if_the_policy_allows_it() -> None:
    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact")], bytes_max=4 << 20, tls=False) as cluster,
        serving(client := await cluster.client(), maxmemory_policy="allkeys-lru") as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        eviction = gateway.executor.eviction
        await client.namespace("exact").set("of Python", VALUE[:1000])
        await r.mset({"first": VALUE[:1000], "second": VALUE[:1000]})
        await r.set("lock", "holder", ex=600)
        await r.set("hot", VALUE)
        # One node that claims to be full may be lying.
        before = asyncio.all_tasks()
        eviction.on_full(gateway.databases[0].string_slot(b"hot"), 1, 1)
        await asyncio.gather(*asyncio.all_tasks() - before)
        assert eviction.evicted_count == 0

        async def fill() -> None:
            for number in range(14):
                await r.set(f"cold {number}", VALUE)
                assert await r.get("hot") == VALUE

        for eviction.policy in ("noeviction", "volatile-lru"):
            with pytest.raises(OutOfMemoryError, match=r"used memory > 'maxmemory'\. Delete keys, .*--memory-mib"):
                await fill()
        eviction.policy, eviction._namespaces["exact"].hopeless_until_s = "allkeys-lru", 0.0
        await fill()
        assert await r.mget("lock", "cold 0", "cold 13") == [b"holder", None, VALUE]
        assert await r.mget("of Python", "first", "second") == [VALUE[:1000], None, None]


@pytest.mark.parametrize("storage", ["memory", pytest.param("sqlite", marks=pytest.mark.thorough)])
async def test_a_full_cache_evicts_ahead_of_need_so_that_nodes_refuse_no_write(storage: str) -> None:
    spaces, numbers = [NamespaceInfo("exact", "exact")], iter(range(400))
    async with (
        LocalCluster(namespaces=spaces, bytes_max=512 << 10, shards=8, tls=False, storage=storage) as cluster,
        serving(await cluster.client(), maxmemory_policy="allkeys-lru") as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):

        async def write() -> None:
            for number in numbers:
                await r.set(f"cold {number}", VALUE[:300])
                assert number % 10 or await r.get("hot") == b"v"

        await r.set("hot", "v")
        await asyncio.gather(*(write() for _ in range(24)))
        assert 50 < gateway.executor.eviction.evicted_count < 250
        assert await r.exists(*(f"cold {number}" for number in range(350, 400))) == 50
        assert [(await cluster.status(node))["refused"].get("FULL", 0) for node in range(4)] == [0] * 4


async def test_plain_keys_that_fill_the_nodes_cause_no_eviction_of_exact_keys() -> None:
    spaces = [NamespaceInfo("exact", "exact")]
    async with (
        LocalCluster(namespaces=spaces, bytes_max=1 << 20, max_skew=0.02, tls=False) as cluster,
        serving(client := await cluster.client(), maxmemory_policy="allkeys-lru") as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        await client.set_many({f"plain {number}": VALUE[:49_000] for number in range(20)})
        await asyncio.sleep(0.1)  # Nodes evict only entries that are older than 2 max_skew.
        for number in range(8):
            await r.set(f"exact {number}", VALUE[:50_000])
        assert (await r.dbsize(), gateway.executor.eviction.evicted_count) == (8, 0)


async def test_a_value_that_can_never_fit_evicts_nothing() -> None:
    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact", quota_bytes=200_000)], tls=False) as cluster,
        serving(await cluster.client(), maxmemory_policy="allkeys-lru") as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        await r.set("small", VALUE[:1000])
        with pytest.raises(OutOfMemoryError):
            await r.set("large", VALUE)
        assert await r.exists("small")
