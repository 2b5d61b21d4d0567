"""Workers can drain a cluster that other keys have filled."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.exceptions import OutOfMemoryError

from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import serving

JOBS = [b"%04d" % number + b"j" * 500 for number in range(60)]
LIMIT_BYTES = 1 << 20


@contextlib.asynccontextmanager
async def filled_after(prepare: Callable[[Any], Awaitable[object]], **options: Any) -> AsyncIterator[Any]:
    """Yield a connection to a gateway whose nodes refuse even a small string."""
    options = {"namespaces": [NamespaceInfo("exact", "exact")], "bytes_max": LIMIT_BYTES} | options
    async with (
        LocalCluster(tls=False, **options) as cluster,
        serving(await cluster.client()) as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        if options.get("storage") == "sqlite":
            for node in range(4):
                values = cluster.node(node).node.slots.values
                assert values is not None
                values.stored_bytes_max = LIMIT_BYTES
        await prepare(r)
        await fill(r)
        yield r


async def fill(r: Any, name: str = "result") -> None:
    numbers = itertools.count()
    for size in (100_000, 10_000, 1000, 10):
        with contextlib.suppress(OutOfMemoryError):
            while True:
                await r.set(f"{name}:{next(numbers)}", bytes(size))


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"byzantine": {1: "changing"}}, marks=pytest.mark.thorough),
        pytest.param({"storage": "sqlite", "bytes_max": 16 << 20}, marks=pytest.mark.thorough),
        {"namespaces": [NamespaceInfo("exact", "exact", quota_bytes=LIMIT_BYTES)], "bytes_max": 16 << 20},
    ],
    ids=["memory", "liar", "sqlite", "quota"],
)
async def test_a_worker_drains_a_list_while_other_keys_take_all_room(options: dict[str, Any]) -> None:
    async with filled_after(lambda r: r.rpush("jobs", *JOBS), **options) as r:
        with pytest.raises(OutOfMemoryError):
            await r.rpush("jobs", *JOBS[:20])
        assert [await r.lpop("jobs") for _ in range(30)] == JOBS[:30]
        await fill(r, "more")
        assert [(await r.blpop("jobs"))[1] for _ in range(30)] == JOBS[30:]


@pytest.mark.slow
async def test_scattered_fields_can_be_deleted_beyond_the_edits_that_a_root_holds() -> None:
    names = random.Random(0).sample(range(400), 400)
    async with filled_after(lambda r: r.hset("jobs", mapping=dict.fromkeys(names, bytes(200)))) as r:
        assert [await r.hdel("jobs", name) for name in names[:300]] == [1] * 300
        assert {int(name) for name in await r.hkeys("jobs")} == set(names[300:])


async def test_a_group_reads_acknowledges_and_deletes_all_entries() -> None:
    async def prepare(r: Any) -> None:
        for job in JOBS:
            await r.xadd("jobs", {"body": job})
        await r.xgroup_create("jobs", "workers", "0")

    async with filled_after(prepare) as r:
        for job in JOBS:
            ((_, ((entry_id, fields),)),) = await r.xreadgroup("workers", "one", {"jobs": ">"}, count=1)
            assert fields == {b"body": job}
            assert (await r.xack("jobs", "workers", entry_id), await r.xdel("jobs", entry_id)) == (1, 1)


async def test_a_transaction_that_frees_room_in_sum_may_add_to_a_key() -> None:
    async def prepare(r: Any) -> None:
        await r.zadd("due", {job: number for number, job in enumerate(JOBS)})
        await r.set("done", 0)

    async with filled_after(prepare) as r:
        for number, job in enumerate(JOBS):
            assert await r.pipeline().zpopmin("due").incr("done").execute() == [[(job, number)], number + 1]


async def test_concurrent_workers_get_each_job_once() -> None:
    async with filled_after(lambda r: r.rpush("jobs", *JOBS)) as r:

        async def work() -> list[bytes]:
            return [await r.lpop("jobs") for _ in range(15)]

        assert sorted(itertools.chain(*await asyncio.gather(*(work() for _ in range(4))))) == JOBS


async def test_pops_do_not_share_the_refusals_of_pushes_that_come_with_them() -> None:
    async with filled_after(lambda r: r.rpush("jobs", *JOBS)) as r:
        with pytest.raises(OutOfMemoryError):
            await r.rpush("jobs", *JOBS[:20])
        for job in JOBS[:5]:
            pipeline = r.pipeline(transaction=False).rpush("jobs", *JOBS[:20]).lpop("jobs")
            pushed, popped = await pipeline.execute(raise_on_error=False)
            assert (type(pushed), popped) == (OutOfMemoryError, job)
