"""The fast path for SET gives the replies, values and events that the commands give on a view."""

import asyncio
import itertools
import random
from time import time_ns
from typing import Any

import pytest
from redis.asyncio import Redis

from quorumcache.client import Client
from quorumcache.core.client.outcome import UNKNOWN, Failed
from quorumcache.gateway.redis import RedisGateway
from quorumcache.gateway.redis.execution import jobs
from quorumcache.gateway.redis.state.departures import Departures
from quorumcache.gateway.redis.state.messaging.notifications import Notifications
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.executor.batch import JobBatch
from quorumcache.redis_store.executor.eviction import Eviction
from quorumcache.redis_store.executor.overwrite import OverwriteBatch
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import WITH_EXACT, Raw, refused, serving, words

pytestmark = pytest.mark.asyncio(loop_scope="module")
SPACES = WITH_EXACT
LIAR = "stale"


def command_of(draw: random.Random) -> list[Any]:
    value = draw.choice([b"", b"1", b"text", b"longer text", b"\xc1", b"\xc1qev"])
    time = draw.choice([10**6, 10**7] * 4 + [0, -1, "0100", "1e9", 10**19])
    options = draw.choice([[]] * 6 + [["ex", time], ["PX", time]] * 2 + [["NX"], ["GET"], ["KEEPTTL"], ["SETEX", 9]])
    others = [["DEL", "k"], ["INCR", "k"], ["SETEX", "k", time, value], ["psetex", "k", time, value]]
    return draw.choice([["SET", "k", value, *options]] * 8 + others)


async def story_of(seed: int, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    draw, story = random.Random(seed), list[Any]()
    monkeypatch.setattr(Notifications, "committed", lambda _, events, versions: story.extend([*events, *versions]))
    monkeypatch.setattr(Eviction, "grow", lambda _, database, *growth: story.append(growth))
    async with LocalCluster(tls=False, namespaces=SPACES) as cluster:
        client = await cluster.client()
        async with serving(client) as gateway, Redis(port=gateway.port) as r:
            monkeypatch.setattr(gateway.executor.sweeper, "expect_end", lambda *_: story.append("pages are freed"))
            fields = client.map_("k")
            for step in range(40):
                if step % 10 == 5:
                    await r.delete("k")
                    await (fields.set("f", b"v") if step % 20 == 5 else r.rpush("k", *[bytes(9000)] * 9))
                pipeline = r.pipeline(transaction=False)
                for _ in range(draw.randint(1, 2)):
                    pipeline.execute_command(*command_of(draw))
                story.append([*map(repr, await pipeline.execute(raise_on_error=False))])
                story.append((await r.mget("k"), round(await r.ttl("k"), -3), await fields.get("f")))
    return story


@pytest.mark.thorough
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6)]])
async def test_the_fast_path_does_what_the_commands_do(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    quick = await story_of(seed, monkeypatch)
    monkeypatch.setattr(jobs, "_string_of", lambda call: None)
    assert quick == await story_of(seed, monkeypatch)


async def test_a_set_needs_no_view_and_is_seen_by_watch(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(client) as gateway, Redis(port=gateway.port) as r, r.pipeline() as watching:
        await r.set("watched", "same")
        await watching.watch("watched")
        with monkeypatch.context() as patch:
            patch.delattr(JobBatch, "_run_jobs")
            assert await r.set("watched", "same")
        watching.multi()
        with refused("Watched variable changed"):
            await watching.get("watched").execute()


async def test_a_set_that_joins_a_running_write_passes_no_earlier_command(gateway: RedisGateway) -> None:
    first, second = await Raw.open(gateway.port), await Raw.open(gateway.port)
    commands = words(b"SET", b"n", b"10") + words(b"INCR", b"n") + words(b"SET", b"n", b"20")
    for turns in range(2, 30, 2):
        first.writer.write(words(b"SET", b"n", b"1"))
        for _ in range(turns):
            await asyncio.sleep(0)
        await second.ask(commands, b"+OK\r\n:11\r\n+OK\r\n")
        await first.ask(words(b"GET", b"n"), b"+OK\r\n$2\r\n20\r\n")
    await first.close()
    await second.close()


async def test_the_set_of_a_client_that_gave_up_is_dropped(
    gateway: RedisGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Redis(port=gateway.port) as r:
        await r.set("dropped", "old")
        monkeypatch.setattr(Departures, "has_given_up", lambda *_: True)
        with refused("nothing was written"):
            await r.set("dropped", "new")
        assert await r.get("dropped") == b"old"


async def test_an_unknown_outcome_is_reported_or_found_out(
    gateway: RedisGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Redis(port=gateway.port) as r:
        await r.set("unsure", "old")
        take = OverwriteBatch.set_result
        monkeypatch.setattr(
            OverwriteBatch, "set_result", lambda self, _: take(self, [Failed(UNKNOWN, "no confirmation")])
        )
        with refused("OUTCOMEUNKNOWN"):
            await r.set("unsure", "new")
        monkeypatch.setattr(Eviction, "expects_room", True)  # The batch then repeats its commit.
        assert await r.set("unsure", "newer", ex=1000)
        assert await r.get("unsure") == b"newer"
        expiries_us = itertools.count(time_ns() // 1000 + 10**9, 1000)
        monkeypatch.setattr(Database, "default_expiry_us", lambda _: next(expiries_us))
        assert await r.set("unsure", "with the namespace's time to live")
