"""Commands that meet other clients' calls, on simulated nodes."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

import sim
from quorumcache.gateway.redis import server
from quorumcache.gateway.redis.settings import Settings
from quorumcache.redis_store.database import DatabaseNames
from sim.product.world.gateways import Gateway, words


def run(program, **settings):
    (result,) = sim.check(program, seeds=[0], faults=0, **settings)
    return result


@pytest.fixture(autouse=True)
def gateways_do_not_listen(monkeypatch):
    monkeypatch.setattr(server, "listening", lambda *_: contextlib.nullcontext([]))


async def gateway_of(cluster, **settings):
    """Return a function that sends a pipeline to a new gateway. Each command is one text."""
    gateway = server.RedisGateway(await cluster.client(), Settings(scripts=False, **settings))
    await gateway.start()
    stage = SimpleNamespace(run_in=lambda _, work: work())
    program = SimpleNamespace(server=gateway, process=asyncio.get_running_loop(), stage=stage)
    return lambda *commands: Gateway.call(program, [words(*each.split()) for each in commands])


@pytest.mark.parametrize("deletion", ["DEL {}", "GETDEL {}", "UNLINK other {}", "MULTI; DEL {}; INCR n; EXEC"])
def test_a_deletion_wins_against_an_expire_that_is_under_way(deletion):
    async def program(cluster):
        one = await gateway_of(cluster)
        two = await gateway_of(cluster)
        for early_ms in range(20, 120, 15):
            key = f"session{early_ms}"
            await one(f"SET {key} Ada PX 500")
            (left_ms,) = await one(f"PTTL {key}")
            await asyncio.sleep((left_ms - early_ms) / 1000)
            renewing = asyncio.create_task(one(f"EXPIRE {key} 3600"))
            await asyncio.sleep((early_ms - 20) / 1000)
            await asyncio.gather(two(*deletion.format(key).split(";")), renewing)
            assert await two(f"EXISTS {key}") == [0]

    run(program, round_trip_ms=20)


@pytest.mark.parametrize("commands", [["DEL expired", "DEL never"], ["DEL never expired"]])
def test_a_deletion_of_missing_keys_writes_only_the_expired_one(commands):
    async def program(cluster):
        redis = await gateway_of(cluster)
        await redis("SET expired Ada PX 100")
        await asyncio.sleep(1)
        async with (await cluster.client(namespace="exact")).watch() as watch:
            for command in commands * 2:
                assert await redis(command) == [0]
            event = await watch.next(1)
            assert event is not None
            assert (event.key, event.deleted) == ("expired", True)
            assert await watch.next(1) is None

    run(program)


@pytest.mark.parametrize("limit_s", [None, 0.4, 0.5])
def test_a_python_write_leaves_no_priority_behind_even_if_it_is_cancelled(limit_s):
    async def program(cluster):
        redis = await gateway_of(cluster)
        python = await cluster.client()
        await redis("HSET cart " + " ".join(f"{number} {'x' * 500}" for number in range(100)))

        async def count():
            for number in range(1, 16):
                async with asyncio.timeout(2):
                    assert await redis("HINCRBY cart views 1") == [number]

        async def write():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(python.map_("cart").set("note", b"x" * 5000), limit_s)

        await asyncio.gather(count(), write())

    run(program, round_trip_ms=20)


def test_reads_in_a_pipeline_of_a_plain_database_never_go_backwards():
    async def program(cluster):
        redis = await gateway_of(cluster, databases={0: DatabaseNames("default", "maps", "sets")})
        python = await cluster.client()
        await python.set("rising", b"0")

        async def write():
            for number in range(1, 40):
                await python.set("rising", b"%d" % number)

        writing = asyncio.create_task(write())
        seen = []
        while not writing.done():
            many, one = await redis(f"MGET {' '.join(map(str, range(70)))} rising", "GET rising")
            seen += [int(many[-1]), int(one)]
        return seen

    seen = run(program, round_trip_ms=20)
    assert seen == sorted(seen)
    assert seen[0] < seen[-1]


def test_two_reads_of_each_key_do_not_keep_the_batches_of_a_pipeline_small():
    async def program(cluster):
        redis = await gateway_of(cluster, databases={0: DatabaseNames("default", "maps", "sets")})
        await redis(*(f"SET {key} v" for key in range(20)))
        async with asyncio.timeout(0.2):  # Ten round trips.
            return await redis(*(f"{command} {key}" for key in range(20) for command in ("GET", "TTL")))

    assert run(program, round_trip_ms=20) == [b"v", -1] * 20
