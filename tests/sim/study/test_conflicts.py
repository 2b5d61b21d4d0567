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
