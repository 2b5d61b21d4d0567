"""§17, turns: each of many writers of one exact key is served. Real clients and nodes, on virtual time."""

import asyncio
import contextlib
import random
import time
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

import sim
from bench.turns import FAULTS, LAYOUTS, Call, connect, lock, regions, repeat, simulate, transact, update
from quorumcache import Client, TransactionConflict, Unavailable
from quorumcache.core.turns import Turns
from quorumcache.gateway.redis import server
from quorumcache.gateway.redis.settings import Settings
from sim.product.world.gateways import Error, Gateway, words

NEAR, FAR, LIAR = LAYOUTS["2 ms"], regions(120, 230, 350), FAULTS["a liar"]


async def transact_slowly(cache: Client) -> None:
    async def move(transaction: Any) -> None:
        await transaction.incr("a")
        await asyncio.sleep(2)
        await transaction.incr("b", -1)

    await cache.transact(move)


@pytest.mark.parametrize(("call", "seed"), [(update, 1), (lock, 2), (transact, 1)])
def test_new_clients_that_start_together_beside_a_liar_all_succeed(call: Call, seed: int) -> None:
    async def program(cluster: Any) -> int:
        caches = await connect(cluster, 16)
        draw = random.Random(seed)

        async def work(cache: Client) -> None:
            await asyncio.sleep(draw.random() * (0, 0.3, 2)[seed % 3])
            await call(cache)

        await asyncio.gather(*map(work, caches))
        return await caches[0].get("a")

    assert simulate(program, seed, **FAR, **LIAR) == 16


def test_a_full_read_does_not_lead_past_the_waiters_of_a_lock() -> None:
    served = simulate(partial(repeat, lock, 6, 70), **FAR, **LIAR)
    assert served.fairness >= 0.4
    assert not served.failed_count


@pytest.mark.parametrize("fault", ["healthy", "a liar"])
def test_quick_transactions_do_not_pass_the_queue(fault: str) -> None:
    served = simulate(partial(repeat, transact, 3, 0.75), **NEAR, **FAULTS[fault])
    assert served.fairness >= 0.4
    assert not served.failed_count


@pytest.mark.parametrize("call", [lambda cache: cache.get("a"), transact], ids=["get", "transact"])
def test_a_newcomer_finds_the_gap_between_the_marks_of_quick_transactions(call: Call) -> None:
    async def program(cluster: Any) -> list[int]:
        caches = await connect(cluster, 12)
        passed_counts: list[int] = []
        count = 0

        async def work(cache: Client) -> None:
            nonlocal count
            while len(passed_counts) < len(caches[2:]):
                await transact(cache)
                count += 1

        working = asyncio.gather(*map(work, caches[:2]))
        for cache in caches[2:]:
            await asyncio.sleep(0.013)
            before = count
            await call(cache)
            passed_counts.append(count - before)
        await working
        return passed_counts

    assert max(simulate(program, round_trip_ms=0.4)) <= 6  # Two for each of the read, the commit and the queue.


def test_a_lone_client_that_dies_in_its_function_blocks_nothing() -> None:
    async def program(cluster: Any) -> float:
        (other,) = await connect(cluster, 1)
        has_begun = asyncio.get_running_loop().create_future()

        async def worker() -> None:
            cache = (await cluster.client(serializer="json")).namespace("exact")
            await transact_slowly(cache)
            has_begun.set_result(None)
            await transact_slowly(cache)

        process = asyncio.create_task(sim.process(worker))
        await has_begun
        await asyncio.sleep(0.1)
        process.cancel()
        began_s = time.monotonic()
        assert await other.incr("a") == 2
        return time.monotonic() - began_s

    assert simulate(program, **NEAR) < 0.1  # Virtual seconds.


def test_an_outage_is_not_taken_for_rivals() -> None:
    async def program(cluster: Any) -> type[Exception]:
        (cache,) = await connect(cluster, 1)
        with pytest.raises(Unavailable) as raised:
            await transact_slowly(cache)
        return raised.type

    assert not issubclass(simulate(program, **NEAR, timeline="at 5 s cut n1 n2; never heal"), TransactionConflict)


@pytest.mark.parametrize("call", [update, lock, transact])
def test_a_lone_writer_asks_for_no_turn(monkeypatch: pytest.MonkeyPatch, call: Call) -> None:
    asked: list[object] = []
    ask = Turns.ask

    async def program(cluster: Any) -> int:
        (cache,) = await connect(cluster, 1)
        await call(cache)
        monkeypatch.setattr(Turns, "ask", lambda *arguments: asked.append(arguments) or ask(*arguments))
        for _ in range(8):
            await call(cache)
        return await cache.get("a")

    assert simulate(program, round_trip_ms=20) == 9
    assert not asked


MULTI = ("MULTI", "INCR a", "DECR b", "EXEC")


@pytest.mark.parametrize("call", [lambda cache: cache.set("a", 5), lambda cache: cache.incr("a")], ids=["set", "incr"])
def test_a_change_gets_its_turn_between_transactions_of_two_keys(call: Call) -> None:
    async def program(cluster: Any) -> int:
        own, *others = await connect(cluster, 3)
        count, count_max = 0, 20

        async def work(cache: Client) -> None:
            nonlocal count
            while count < count_max:
                await transact_slowly(cache)
                count += 1

        working = asyncio.gather(*map(work, others))
        await asyncio.sleep(9)
        before = count
        await call(own)
        passed, count_max = count - before, 0
        await working
        return passed

    assert simulate(program, **NEAR) <= 4


@pytest.fixture
def without_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "listening", lambda *_: contextlib.nullcontext([]))


async def last_reply(gateway: server.RedisGateway, *commands: str) -> Any:
    stage = SimpleNamespace(run_in=lambda _, call: call())
    host: Any = SimpleNamespace(server=gateway, process=asyncio.get_running_loop(), stage=stage)
    return (await Gateway.call(host, [words(*each.split()) for each in commands]))[-1]


@pytest.mark.usefixtures("without_sockets")
def test_a_near_gateway_does_not_hold_other_keys_behind_slow_transactions() -> None:
    async def program(cluster: Any) -> float:
        caches = await connect(cluster, 4)
        gateway = server.RedisGateway(await cluster.client(), Settings(scripts=False))
        await gateway.start()
        slow = asyncio.gather(*map(transact_slowly, caches))
        await asyncio.sleep(3)
        began_s = time.monotonic()
        await asyncio.gather(last_reply(gateway, *MULTI), last_reply(gateway, "GET b"))
        took_s = time.monotonic() - began_s
        await slow
        assert await caches[0].get("a") == 5
        return took_s

    assert simulate(program, **NEAR) < 0.5  # Virtual seconds.


@pytest.mark.usefixtures("without_sockets")
@pytest.mark.parametrize(
    ("first", "round_trip_ms"), [([], 60), (["INCR a"], 30), (["INCR a"], 150), (["SET a 0", "SET c 1"], 60)]
)
def test_commands_that_wait_for_a_turn_hold_no_key(first: list[str], round_trip_ms: int) -> None:
    async def add_slowly(value: int) -> int:
        await asyncio.sleep(1)
        return value + 1

    async def program(cluster: Any) -> tuple[list[Any], float]:
        caches = await connect(cluster, 16)
        gateway = server.RedisGateway(await cluster.client(), Settings(scripts=False))
        await gateway.start()
        await asyncio.sleep(2)
        await caches[0].set_many({"a": 0, "b": 0})
        working = asyncio.gather(*(cache.update("a", add_slowly) for cache in caches))
        await asyncio.sleep(4)
        waiting = []
        for commands in filter(None, (first, MULTI)):
            waiting.append(asyncio.create_task(last_reply(gateway, *commands)))
            await asyncio.sleep(1)
        began_s = time.monotonic()
        replies = [await last_reply(gateway, command) for command in ("SET b 5", "GET a")]
        took_s = time.monotonic() - began_s
        replies += await asyncio.gather(*waiting)
        await working
        return replies, took_s

    replies, took_s = simulate(program, round_trip_ms=round_trip_ms)
    assert not [reply for reply in replies if isinstance(reply, Error)]
    assert took_s < 5  # Virtual seconds.


@pytest.mark.usefixtures("without_sockets")
def test_the_multi_of_three_distant_gateways_takes_turns() -> None:
    async def program(cluster: Any) -> list[list[Any]]:
        gateways = [server.RedisGateway(await cluster.client(), Settings(scripts=False)) for _ in range(3)]
        for gateway in gateways:
            await gateway.start()
        await asyncio.sleep(2)
        end_s = time.monotonic() + 60

        async def work(gateway: server.RedisGateway) -> list[Any]:
            replies = []
            while time.monotonic() < end_s:
                replies.append(await last_reply(gateway, *MULTI))
            return replies

        return await asyncio.gather(*map(work, gateways))

    replies = simulate(program, **FAR, **LIAR)
    counts = list(map(len, replies))
    assert {reply for each in replies for reply in each} == {(n, -n) for n in range(1, sum(counts) + 1)}
    assert min(counts) >= 0.5 * max(counts)
