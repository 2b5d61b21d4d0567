"""Each message, byte and signature of a run counts once: for the reads, for the writes, or for the background."""

import asyncio
import random
from functools import partial

import pytest

import sim
from quorumcache import Misuse
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from sim import Call
from sim.base.traffic import COSTS
from sim.protocol import call_costs
from sim.study.engines import trace_of

WORLD = {"round_trip_ms": 10, "jitter_ms": 0, "faults": 0}
NODES = ["n0", "n1", "n2", "n3"]


def lone_calls(draw, size=0):
    """Ten writes and ten reads. No two overlap."""
    return [Call(tick / 4, ("write", "read")[tick % 2], f"key {tick // 2}", 0, size=size) for tick in range(20)]


def of_calls(row, cost, kinds=("read", "write")):
    return sum(row[f"{kind}_{cost}"] * row[f"{kind}_ops"] for kind in kinds if row[f"{kind}_ops"])


def of_clients(run):
    """Return the number of messages from and to clients, except for those without a key."""
    table = run.messages[~run.messages.kind.isin(["Ping", "Pong", "AskSilence", "SilenceReply"])]
    return (table.source.str.startswith("client") | table.target.str.startswith("client")).sum()


async def transactions(cluster):
    async def change(transaction):
        transaction.set("first", b"1")
        transaction.set("second", b"2")

    cache = await cluster.client(namespace="exact")
    for _ in range(4):
        await cache.transact(change)
        await asyncio.sleep(0.5)


async def loaders(cluster):
    cache = await cluster.client()
    for number in range(4):
        await cache.get_or_set(f"key {number}", lambda: b"v", ttl=60, tags=["tag"])
        await asyncio.sleep(0.5)


@pytest.mark.parametrize(
    "settings",
    [
        {"seed": 1},
        {"seed": 2, "features": ["client_crash", "duplication", "loss", "transactions", "exact"], "operations": 60},
        {"operations": 300, "operations_kept": 100, **WORLD},
        {"majority": True, "nodes": 3, "operations": 60},
        {"program": transactions, "timeline": "at 0.1 s cut n0; at 1 s heal"},
        {"program": loaders, **WORLD},
    ],
)
def test_the_calls_and_the_background_add_up_to_the_whole(settings):
    run = sim.run(**settings)
    row = run.summary()
    for cost in COSTS:
        assert of_calls(row, cost) + row[f"background_{cost}"] == pytest.approx(row[cost])
    sums = run.costs.sum(numeric_only=True)
    assert (sums.messages_sent, sums.messages_received) == pytest.approx(
        (len(run.messages), (~run.messages.lost).sum())
    )
    assert (sums.bytes_sent, sums.signatures) == pytest.approx((row["bytes"], row["signatures"]))


@pytest.mark.parametrize("settings", [{"workload": lone_calls}, {"program": transactions}])
def test_the_whole_has_the_bytes_of_each_message(settings):
    run, sent = sim.run(**settings, **WORLD), []
    trace_of(run.raw, sent.append)
    assert run.summary()["bytes"] == sum(len(codec.encode(each.message)) for each in sent)


def test_the_signatures_are_those_that_keys_have_made_after_their_handshakes():
    async def idle(cluster):
        await cluster.client(namespace="exact")
        await asyncio.sleep(2)

    busy, quiet = (sim.run(program=program, costs={"sign_us": 1}, **WORLD) for program in (transactions, idle))
    made = {name: busy.raw.work[name]["sign_us"] - quiet.raw.work[name]["sign_us"] for name in (*NODES, "client 1")}
    assert busy.costs.groupby("process").signatures.sum().to_dict() == made


@pytest.mark.parametrize("settings", [{"workload": lone_calls}, {"program": transactions}])
def test_a_run_notices_a_message_that_counts_nowhere(settings, monkeypatch):
    monkeypatch.setattr(call_costs._Bill, "settle", lambda bill: None)
    with pytest.raises(RuntimeError, match=r"the network has carried [\d,]+ messages"):
        sim.run(**settings, **WORLD)


def test_a_meter_that_forgets_old_requests_loses_nothing(monkeypatch):
    monkeypatch.setattr(call_costs, "_REMEMBERED_MAX", 8)
    row = sim.run(workload=lone_calls, clients=1, **WORLD).summary()
    assert (row["write_messages"], row["read_messages"]) == (16, 8)


@pytest.mark.parametrize("program", [transactions, loaders])
def test_each_step_of_a_call_counts(program):
    run = sim.run(program=program, **WORLD)
    assert of_calls(run.summary(), "messages") == pytest.approx(of_clients(run))


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_large_value_goes_to_four_nodes_and_comes_from_one(namespace):
    async def program(cluster):
        await (await cluster.client(namespace=namespace)).set("key", random.randbytes(3_000_000))
        await (await cluster.client(namespace=namespace)).get("key")

    row = sim.run(program=program, **WORLD).summary()
    assert (row["write_ops"], row["read_ops"]) == (1, 1)
    assert (row["write_bytes"], row["read_bytes"]) == pytest.approx((12e6, 3e6), rel=0.02)


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_the_pages_that_writes_check_and_free_are_no_cost_of_the_reads(namespace):
    async def program(cluster):
        cache = await cluster.client(namespace=namespace)
        await cache.set("key", random.randbytes(1_200_000))
        await cache.set("key", b"small")
        await cache.get("other")

    assert sim.run(program=program, **WORLD).summary()["read_messages"] == 8


def test_the_end_of_a_transaction_is_no_cost_of_the_next_read():
    async def program(cluster):
        async def change(transaction):
            await transaction.get("first")
            transaction.set("first", b"1")
            transaction.set("second", b"2")

        cache = await cluster.client(namespace="exact")
        for _ in range(3):
            await cache.transact(change)

    row = sim.run(program=program, **WORLD).summary()
    assert (row["read_messages"], row["read_signatures"]) == (8, 0)


def test_the_first_read_of_a_write_is_no_cost_of_the_reads():
    async def program(cluster):
        cache = await cluster.client()
        for number in range(3):
            await cache.set_(f"set {number}").add("red")
            await cache.get("key")

    assert sim.run(program=program, **WORLD).summary()["read_messages"] == 8


@pytest.mark.parametrize(("system", "messages"), [({}, 16), ({"majority": True, "nodes": 3}, 12)])
def test_overlapping_reads_and_writes_of_a_client_keep_their_own_costs(system, messages):
    """The read meets the write at half of the nodes or more, so it may store the entry too."""
    calls = [Call(turn + at_s, kind, "key") for turn in range(40) for at_s, kind in ((0, "write"), (0.1, "read"))]
    run = sim.run(workload=lambda draw: calls, clients=1, round_trip_ms=100, jitter_ms=4, faults=0, **system)
    row = run.summary()
    assert (row["write_messages"], row["read_signatures"]) == (messages, 0)
    assert row["read_messages"] > messages / 2


def test_the_requests_of_a_load_are_background():
    row = sim.run(workload=lone_calls, clients=1, features=["copies"], **WORLD).summary()
    assert row["read_messages"] < 12


def test_the_table_of_costs_has_the_share_of_each_process():
    """For a write, a node gets two requests, and signs one of its two replies."""
    costs = sim.run(workload=lone_calls, clients=1, **WORLD).costs.set_index(["purpose", "process"])
    counts = costs[["messages_sent", "messages_received", "signatures"]]
    assert counts.loc["write"].T.to_dict("list") == {x: [20, 20, 10] for x in NODES} | {"client 0": [80, 80, 10]}
    assert counts.loc["read"].T.to_dict("list") == {x: [10, 10, 0] for x in NODES} | {"client 0": [40, 40, 0]}


def test_the_table_of_costs_has_the_messages_between_nodes():
    async def idle(cluster):
        await cluster.client()
        await asyncio.sleep(60)

    run = sim.run(program=idle, **WORLD)
    between = run.messages[run.messages.source.isin(NODES) & run.messages.target.isin(NODES)]
    counted = run.costs.query("purpose == 'between nodes'").set_index("process").messages_sent
    assert len(between) > 0
    assert counted.to_dict() == between.source.value_counts().to_dict()


def test_a_lost_message_is_sent_and_not_received():
    run = sim.run(workload=lone_calls, clients=1, timeline="at 0 s cut n3; never heal", **WORLD)
    costs = run.costs.query("purpose == 'write'").set_index("process")
    assert (costs.messages_received["n3"], costs.messages_sent["client 0"]) == (0, 80)


@pytest.mark.parametrize(
    ("system", "stored", "read"),
    [({}, 4, 1), ({"key_type": "map"}, 4, 1), ({"key_type": "siblings"}, 4, 1), ({"majority": True, "nodes": 3}, 3, 3)],
)
def test_a_call_has_a_size(system, stored, read):
    run = sim.run(workload=partial(lone_calls, size=1 << 20), clients=1, **WORLD, **system)
    row = run.summary()
    assert (row["write_bytes"], row["read_bytes"]) == pytest.approx((stored << 20, read << 20), rel=0.01)
    assert not run.violations
    assert run.ops.value.str.len().max() < 40


def test_a_sweep_has_the_size_as_a_column():
    loads = [partial(sim.steady, seconds=1, rate=5, reads=0, keys=100, size=size) for size in (1000, 11_000)]
    table = sim.sweep({"workload": loads}, [0], jobs=1, **WORLD).set_index("size")
    assert table.write_bytes[11_000] - table.write_bytes[1000] == pytest.approx(4 * 10_000, rel=0.001)


async def test_real_nodes_get_values_of_that_size():
    async with LocalCluster(tls=False, timeline="at 0.1 s end") as cluster:
        await cluster.play(lambda draw: [Call(0, "write", "key", size=5000)])
        assert len(await (await cluster.client()).get("key")) == 5000


@pytest.mark.parametrize(
    ("size", "settings", "problem"),
    [
        (-1, {}, "the size must be an int from 0 to 1,048,576"),
        (1.5, {}, "the size must be an int"),
        ((1 << 20) + 1, {}, "the size must be an int"),
        (1 << 20, {}, "more than 128 MiB"),
        (100, {"key_type": "counter"}, "cannot have a `size`"),
    ],
)
def test_an_impossible_size_is_refused(size, settings, problem):
    with pytest.raises(Misuse, match=problem):
        sim.run(workload=partial(sim.steady, size=size), **WORLD, **settings)
