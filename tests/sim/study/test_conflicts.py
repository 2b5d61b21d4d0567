"""The columns about colliding writers give the answers of theory, on both engines and for the majority quorum."""

import asyncio
import math
import random
from functools import partial

import pytest

import sim
from sim import Call
from sim.base.record import Op
from sim.study.conflicts import COLUMNS, conflict_cells

WORLD = {"round_trip_ms": 10, "jitter_ms": 0, "faults": 0}
SYSTEMS = [{}, {"majority": True, "nodes": 3}]


def lockstep(draw, writers, rounds=5):
    """In each round, all clients read, and then all write."""
    for turn in range(rounds):
        for at_s, kind in ((turn, "read"), (turn + 0.5, "write")):
            yield from (Call(at_s, kind, "key", client) for client in range(writers))


async def in_lockstep(cluster, change, writers, rounds=5, namespace="default"):
    caches = [await cluster.client(namespace=namespace, serializer="json") for _ in range(writers)]
    for _ in range(rounds):
        await asyncio.gather(*map(change, caches))
        await asyncio.sleep(0.5)


async def get_and_set(cache):
    await cache.set("key", await cache.get("key", 0) + 1)


@pytest.mark.parametrize("system", SYSTEMS)
def test_four_writers_in_lockstep_lose_three_of_four_updates(system):
    row = sim.run(workload=partial(lockstep, writers=4), key_type="plain", **WORLD, **system).summary()
    assert (row["lost_update_share"], row["wrong_read_share"], row["stale_max_ms"]) == (0.75, 0, 0)


def test_a_program_loses_as_many():
    program = partial(in_lockstep, change=get_and_set, writers=4)
    assert sim.run(program=program, **WORLD).summary()["lost_update_share"] == 0.75


def test_writes_without_a_read_lose_nothing():
    blind = partial(sim.steady, seconds=1, rate=100, keys=1, reads=0)
    assert sim.run(workload=blind, **WORLD).summary()["lost_update_share"] == 0


def test_the_lost_updates_are_those_that_the_final_count_lacks():
    """An update shows after two round trips r. At the rate L, the share 2Lr / (1 + 2Lr) gets lost."""

    async def program(cluster):
        caches = [await cluster.client(serializer="json") for _ in range(3)]
        tasks = []
        for number in range(150):
            await asyncio.sleep(random.expovariate(50))
            tasks.append(asyncio.create_task(get_and_set(caches[number % 3])))
        await asyncio.gather(*tasks)
        return 1 - await caches[0].get("key") / 150

    run = sim.run(program=program, **WORLD)
    assert run.value == pytest.approx(0.5, abs=0.1)
    assert run.summary()["lost_update_share"] == pytest.approx(run.value)


def test_five_writers_leave_five_siblings_on_both_engines():
    async def merge(cache):
        await cache.siblings("key", merge=max).update(lambda old: (old or 0) + 1)

    drawn = sim.run(workload=partial(lockstep, writers=5), key_type="siblings", **WORLD)
    program = sim.run(program=partial(in_lockstep, change=merge, writers=5), **WORLD)
    for row in (drawn.summary(), program.summary()):
        assert (row["siblings_mean"], row["lost_update_share"]) == (5, 0)


def test_four_writers_need_ten_tries_of_compare_and_set():
    """4 + 3 + 2 + 1 tries, of which four win."""

    async def swap(cache):
        while True:
            old = await cache.get("key")
            if await (cache.add("key", 1) if old is None else cache.cas("key", old, old + 1)):
                return

    program = partial(in_lockstep, change=swap, writers=4, rounds=1, namespace="exact")
    assert sim.run(program=program, **WORLD).summary()["conflict_share"] == pytest.approx(0.6)


def test_an_exact_key_takes_one_write_in_three_round_trips():
    row = sim.run(key_type="exact", keys=1, clients=4, operations=100, **WORLD).summary()
    assert (row["writes_per_s"], row["conflict_share"]) == (pytest.approx(1000 / 30, rel=0.1), 0)


def test_a_majority_goes_on_after_a_wrong_read():
    """Ten reads before the lie, and ten that a lone node answers with a forged value."""
    calls = [Call(0, "write", "key"), *(Call(0.55 + tick / 20, "read", "key") for tick in range(20))]
    story = "at 1.03 s let n0 lie forged-value"
    row = sim.run(majority=True, nodes=1, timeline=story, workload=lambda draw: calls, **WORLD).summary()
    assert (row["violated"], row["available"], row["wrong_read_share"]) == ("integrity", 1, 0.5)


@pytest.mark.parametrize("system", [{"quorum": 2}, {"majority": True, "nodes": 4, "quorum": 2}])
def test_a_read_that_misses_a_write_is_stale_since_that_write_ended(system):
    """Only n2 and n3 get the second write, and only n0 and n1 the second read."""
    calls = [Call(0, "write", "key"), Call(0.3, "read", "key"), Call(1, "write", "key"), Call(2, "read", "key")]
    story = "at 0.5 s cut n0 n1; at 1.5 s cut n2 n3; at 1.6 s heal n0 n1; never heal"
    run = sim.run(timeline=story, workload=lambda draw: calls, checkers=[], **WORLD, **system)
    row = run.summary()
    assert (row["wrong_read_share"], row["stale_max_ms"]) == (0.5, pytest.approx(1000 - run.ops["latency_ms"][2]))


def test_partial_quorums_are_as_stale_as_bailis_says():
    """With N = 3 and R = W = 1, a read misses the last write with the chance C(N-W, R) / C(N, R) = 2/3."""

    def one_node(stage):
        while True:
            stage.heal()
            stage.cut(*stage.draw.sample(stage.nodes, 2))
            yield 0.05

    calls = [Call(0.01 + tick / 20, ("write", "read")[tick % 2], "key") for tick in range(800)]
    world = WORLD | {"faults": [one_node], "workload": lambda draw: calls}
    row = sim.run(majority=True, nodes=3, quorum=1, **world).summary()
    assert row["wrong_read_share"] == pytest.approx(2 / 3, abs=0.07)


def test_a_set_of_an_exact_key_loses_updates_too():
    program = partial(in_lockstep, change=get_and_set, writers=4, namespace="exact")
    assert sim.run(program=program, **WORLD).summary()["lost_update_share"] == 0.75


async def add_in_transaction(cache):
    async def add_one(transaction):
        transaction.set("key", await transaction.get("key", 0) + 1)

    await cache.transact(add_one)


def test_transactions_lose_nothing():
    program = partial(in_lockstep, change=add_in_transaction, writers=4, namespace="exact")
    row = sim.run(program=program, **WORLD).summary()
    assert row["lost_update_share"] == 0 < row["conflict_share"]


def test_an_update_that_builds_on_an_unconfirmed_write_keeps_that_writes_ancestors():
    def call(number, client, kind, value, stamp, outcome="ok"):
        op = Op(number, client, 0, kind, b"key", value, "faults")
        op.start_us, op.end_us, op.stamp, op.outcome = 10 * number, 10 * number + 5, stamp, outcome
        return op

    calls = [
        call(0, 0, "write", b"1", b"a"),
        call(1, 1, "read", b"1", b"a"),
        call(2, 0, "read", b"1", b"a"),
        call(3, 0, "write", b"2", b"b"),  # This one gets lost.
        call(4, 1, "write", b"2", b"", "unknown"),
        call(5, 2, "read", b"2", b"c"),
        call(6, 2, "write", b"3", b"d"),
    ]
    cells = conflict_cells(calls)
    assert (cells["lost_update_share"], cells["wrong_read_share"]) == (1 / 3, 0)


def test_the_value_of_a_writer_that_attacks_is_no_forgery():
    run = sim.run(byzantine_writers=1, writer_attacks=["equivocate"], keys=1, operations=100, **WORLD)
    assert run.ops["writer_name"].str.startswith("evil").any()
    assert run.summary()["wrong_read_share"] == 0


def test_a_run_that_has_dropped_calls_has_no_such_figures():
    row = sim.run(operations=300, operations_kept=100, **WORLD).summary()
    assert all(math.isnan(row[name]) for name in COLUMNS)


async def add_to_name(cache):
    stock = cache.map_("stock")
    await stock.set("tea", (await stock.get("tea") or 0) + 1)


async def add_to_name_of_whole(cache):
    stock = cache.map_("stock")
    await stock.set("tea", dict(await stock.items()).get("tea", 0) + 1)


@pytest.mark.parametrize("change", [add_to_name, add_to_name_of_whole])
def test_one_name_of_a_map_loses_updates_as_a_plain_key_does(change):
    async def program(cluster):
        await in_lockstep(cluster, change, writers=4)
        return await (await cluster.client(serializer="json")).map_("stock").get("tea")

    run = sim.run(program=program, **WORLD)
    assert (run.value, run.summary()["lost_update_share"]) == (5, 0.75)


def test_different_names_of_a_map_lose_nothing():
    async def add_to_own(cache):
        stock = cache.map_("stock")
        await stock.set(name := str(names.setdefault(cache, len(names))), dict(await stock.items()).get(name, 0) + 1)

    names = {}
    program = partial(in_lockstep, change=add_to_own, writers=4)
    assert sim.run(program=program, **WORLD).summary()["lost_update_share"] == 0


def test_drawn_writes_of_a_map_lose_updates_if_they_choose_the_same_name():
    run = sim.run(workload=partial(lockstep, writers=4), clients=4, key_type="map", **WORLD)
    writes = run.ops.query("phase == 'faults' and kind == 'write'")
    kept = writes.groupby("start_us").field.nunique().sum()
    assert 0 < run.summary()["lost_update_share"] == pytest.approx(1 - kept / 20)


def test_a_false_miss_is_stale_and_loses_the_earlier_update():
    """Only n0 gets the first of two increments, and the second one asks only n2."""
    calls = [Call(0.1, "read", "key"), Call(0.2, "write", "key"), Call(1.1, "read", "key"), Call(1.2, "write", "key")]
    story = "at 0 s cut n1 n2; at 1 s cut n0; at 1.05 s heal n2; never heal"
    run = sim.run(majority=True, nodes=3, quorum=1, timeline=story, workload=lambda draw: calls, clients=1, **WORLD)
    row = run.summary()
    assert list(run.ops["outcome"]) == ["miss", "ok", "miss", "ok"]
    assert (row["lost_update_share"], row["wrong_read_share"]) == (0.5, 0.5)
    assert row["stale_max_ms"] == pytest.approx(1100 - 210, abs=1)


async def _write_and_read(cluster):
    cache = await cluster.client()
    await cache.set("key", b"v")
    await asyncio.sleep(1.2)
    await cache.get("key")


_CALLS = {"workload": lambda draw: [Call(0.1, "write", "key"), Call(1.2, "read", "key")]}
_WIPE_ALL = "at 0.5 s wipe n0 n1 n2 n3; at 0.6 s heal"


@pytest.mark.parametrize(
    ("calls", "story", "share"),
    [
        (_CALLS, "at 0 s cut n0; at 1 s let n1 lie absent; at 1 s cut n2; at 1 s heal n0", 0),
        (_CALLS, _WIPE_ALL, 1),
        ({"program": _write_and_read}, _WIPE_ALL, 1),
    ],
)
def test_only_a_certain_miss_of_a_stored_key_is_wrong(calls, story, share):
    run = sim.run(timeline=f"{story}; never heal", **calls, **WORLD)
    row = run.summary()
    assert (row["miss"], row["violations"], row["wrong_read_share"]) == (1, 0, share)


async def _delete(cache):
    await cache.set("key", 1)
    await cache.delete("key")


async def _expire(cache):
    await cache.set("key", 1, ttl=1)
    await asyncio.sleep(2)


async def _invalidate(cache):
    await cache.get_or_set("key", lambda: 1, ttl=60, tags=["tag"])
    await cache.invalidate_tags("tag")


@pytest.mark.parametrize("remove", [_delete, _expire, _invalidate])
def test_a_true_miss_is_neither_stale_nor_a_loss(remove):
    async def program(cluster):
        await remove(cache := await cluster.client(serializer="json"))
        await cache.get_or_set("key", lambda: 2, ttl=60, tags=["tag"])

    row = sim.run(program=program, **WORLD).summary()
    assert (row["hit"], row["lost_update_share"], row["wrong_read_share"]) == (0, 0, 0)


def test_the_miss_of_an_evicted_key_is_not_wrong():
    run = sim.run(features=["evict"], keys=16, operations=100, **WORLD)
    calls = run.ops.query("phase == 'faults'")
    is_written = (calls.kind == "write").groupby(calls.key).cumsum() > 1
    assert (calls.outcome[is_written] == "miss").any()
    assert run.summary()["wrong_read_share"] == 0


@pytest.mark.parametrize("clients", [1, 4])
@pytest.mark.parametrize(("read", "written"), [(1, 1), (2, 2), (0, 2)])
def test_each_run_of_a_transactions_function_has_one_write(clients, read, written):
    async def program(cluster):
        runs = []

        async def change(keys, transaction):
            runs.append(keys)
            await transaction.get_many(keys[:read])
            for key in keys[:written]:
                transaction.set(key, b"v")

        async def work(cache):
            for _ in range(4):
                await cache.transact(partial(change, random.sample("abc", 2)))

        caches = [await cluster.client(namespace="exact") for _ in range(clients)]
        await asyncio.gather(*map(work, caches * (4 // clients)))
        return len(runs)

    run = sim.run(program=program, **WORLD)
    row = run.summary()
    assert run.verdict.is_clean
    assert (row["write_ops"], row["conflict_share"]) == (run.value, pytest.approx(1 - 16 / run.value))
