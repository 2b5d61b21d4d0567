"""Each column of docs/reference/simulator-columns.md, in runs whose answer follows from arithmetic."""

import asyncio
import math
import platform
import time
from contextlib import suppress
from functools import partial
from statistics import mean, median

import networkx as nx
import pytest

import quorumcache
import sim
from quorumcache.driver.runtime.engine import QUORUM_GRACE_S
from quorumcache.version import VERSION
from quorumcache.wire import codec
from sim import Call
from sim.protocol.world.clients import QUORUM_GRACE_US
from sim.study.engines import trace_of


def evenly(count, gap_s, kind="read", *, first_s=1.0, keys=None):
    return [Call(first_s + n * gap_s, kind, f"k{n % (keys or count)}", 0) for n in range(count)]


def on_core(calls, **settings):
    return sim.run(seed=1, workload=lambda draw: calls, **{"faults": 0, "clients": 1} | settings)


def as_program(calls, options=None, **settings):
    """Make each call at its time with a real client. The run's value has the callers' own measurements."""

    async def program(cluster):
        cache = await cluster.client(**options or {})

        async def make(call):
            await asyncio.sleep(call.at_s - time.monotonic())
            began_s = time.monotonic()
            is_served = False
            with suppress(quorumcache.QuorumCacheError):
                await (cache.set(call.key, b"v") if call.kind == "write" else cache.get(call.key))
                is_served = True
            return is_served, 1000 * (time.monotonic() - began_s)

        served, took_ms = zip(*await asyncio.gather(*map(make, calls)), strict=True)
        return {"served": mean(served), "median_ms": median(took_ms)}

    return sim.run(seed=1, program=program, **{"faults": 0} | settings)


def cells(run, names):
    row = run.summary()
    return [row[name] for name in names.split()]


both_engines = pytest.mark.parametrize("engine", [on_core, as_program])


@both_engines
def test_each_outcome_is_counted(engine):
    """The cut comes between the two round trips of the write at 4 s."""
    calls = [*evenly(3, 0.3, "write"), *evenly(4, 0.2, first_s=3), Call(4, "write", "k9", 0), *evenly(2, 1, first_s=5)]
    run = engine(calls, round_trip_ms=100, timeline="at 4.08 s cut n0 n1; never heal")
    assert cells(run, "ops ok miss failed unknown pending available hit") == [10, 6, 1, 2, 1, 0, 0.7, 0.75]
    assert cells(run, "faults_done violations violated") == [2, 0, ""]


@both_engines
@pytest.mark.parametrize(("timeline", "answering"), [(None, 4), ("at 0.5 s cut n3; never heal", 3)])
def test_a_read_takes_one_round_trip_and_a_write_two(engine, timeline, answering):
    calls = [*evenly(10, 0.05, "write", first_s=0.6), *evenly(10, 0.03, first_s=1.1)]
    run = engine(calls, round_trip_ms=20, timeline=timeline)
    assert cells(run, "read_p50_ms write_p50_ms") == pytest.approx([20, 40], rel=0.1)
    assert all(map(math.isnan, cells(run, "read_p99_ms write_p99_ms")))
    assert cells(run, "write_messages write_signatures read_signatures") == [2 * (4 + answering), 1 + answering, 0]


@both_engines
@pytest.mark.parametrize(("timeline", "answering"), [(None, 4), ("at 0.5 s cut n3; never heal", 3)])
def test_a_call_costs_the_messages_of_its_client(engine, timeline, answering):
    run = engine([Call(1, "read", "k", 0), Call(1.1, "write", "k", 0)], round_trip_ms=20, timeline=timeline)
    sent = []
    trace_of(run.raw, sent.append)
    assert cells(run, "read_messages messages") == [4 + answering, len(sent)]

    def bytes_of(count, *kinds):
        those = [each.message for each in sent if type(each.message).__name__.removesuffix("Reply") in kinds]
        return sum(len(codec.encode(message)) for message in those[:count])

    sizes = [bytes_of(4 + answering, "Read"), bytes_of(2 * (4 + answering), "Prepare", "Commit")]
    assert cells(run, "read_bytes write_bytes") == sizes


@pytest.mark.parametrize("kind", ["read", "write"])
def test_the_p99_is_the_timeout_if_two_of_a_hundred_calls_time_out(kind):
    calls = [Call(at_s, kind, f"k{n}", 0) for at_s in range(50) for n in range(10)]
    run = on_core(calls, timeline="at 48.5 s cut n0 n1", op_time_ms=400, checkers=())
    assert cells(run, f"{kind}_p99_ms available") == pytest.approx([400, 0.98], rel=0.001)


def test_a_violation_stops_the_run_and_leaves_calls_pending():
    calls = [Call(0.1, "write", "k"), Call(2, "read", "k"), Call(2.01, "write", "j"), Call(3, "read", "k")]
    freshness = [each for each in sim.CHECKERS if each.name == "freshness"]
    calls.insert(1, Call(1, "write", "k"))
    run = on_core(
        calls, round_trip_ms=20, timeline="at 0 s let n0 n1 n2 n3 lie stale", beyond_f=True, checkers=freshness
    )
    assert cells(run, "ops pending violations violated") == [4, 1, 1, "freshness"]
    assert math.isnan(run.summary()["available"])
    assert run.summary()["virtual_s"] == pytest.approx(2.02, abs=0.005)


def kill_all(stage):
    stage.kill(*stage.nodes)


def cut_two(stage):
    stage.cut("n0", "n1")


QUIET = {"features": [], "liars": 0, "byzantine_writers": 0}
ONE_BUSY_KEY = partial(sim.steady, seconds=1, keys=1, reads=0)


@pytest.mark.parametrize(
    "settings",
    [
        {"timeline": "at 0 s kill n0 n1 n2 n3; never heal"},
        {"timeline": "at 0 s pause n0 n1"},
        {"timeline": "at 0 s cut n0 n1; never heal", "workload": ONE_BUSY_KEY},
        {"faults": [kill_all], "workload": ONE_BUSY_KEY, **QUIET},
        {"faults": [cut_two], "clients": 1, **QUIET},
    ],
)
def test_faults_last_until_the_last_call_has_ended(settings):
    assert cells(sim.run(seed=1, **settings), "available pending violations") == [0, 0, 0]


@pytest.mark.parametrize("engine", [on_core, as_program, partial(on_core, majority=True)])
@pytest.mark.parametrize("kind", ["read", "write"])
@pytest.mark.parametrize(
    ("timeline", "available"),
    [
        ("at 2 s kill n0 n1; at 6 s heal", 0.6),  # Clients give dead nodes up after half a second.
        ("at 2 s kill n0 n1; at 2.2 s heal", 1),
        ("at 1 s cut n0 n1; at 9 s heal", 0.7),  # They wait for silent nodes for five seconds.
    ],
)
def test_one_timeline_gives_one_availability(engine, kind, timeline, available):
    run = engine(evenly(25, 0.4, kind, first_s=0.3), timeline=timeline)
    assert cells(run, "available violations") == [pytest.approx(available, abs=0.07), 0]
    assert QUORUM_GRACE_US == QUORUM_GRACE_S * 1e6


def test_a_long_run_remembers_its_early_outage():
    calls = evenly(200, 0.1, first_s=0.01, keys=4)
    outage = {"timeline": "at 0 s cut n0 n1; at 10 s heal", "op_time_ms": 80}
    run = on_core(calls, operations_kept=100, **outage)
    assert cells(run, "ops available") == [200, 0.5]
    assert cells(run, "read_messages read_p50_ms") == pytest.approx(
        cells(on_core(calls, **outage), "read_messages read_p50_ms")
    )
    marked = [line for line in sim.plot_latency(run).lines if line.get_marker() in (".", "x")]
    assert [len(line.get_xdata()) for line in marked] == [100, 100]


def test_many_keys_are_no_violation():
    assert on_core(evenly(200, 0.01, "write")).violations == []


def test_a_drawn_crash_lasts_while_its_node_is_down():
    run = sim.run(seed=1, features=["crash", "epochs"], operations=60)
    crashes = run.faults.query("kind == 'crash'")
    down = run.states.query("state == 'down'").set_index("start_us").end_us
    assert len(crashes) > 0
    assert list(crashes.end_us) == list(down[crashes.start_us])


def test_a_call_that_timed_out_was_not_served():
    calls = [*evenly(40, 0.1, first_s=0.05), Call(6, "read", "last")]
    run = as_program(calls, {"call_timeout": 0.2}, timeline="at 2 s pause n0 n1; at 4.5 s heal")
    assert cells(run, "available value_served") == pytest.approx([21 / 41] * 2)


@pytest.mark.thorough
def test_a_refused_call_was_not_served():
    run = as_program(evenly(1500, 0.001, "write", first_s=1.9), timeline="at 2 s cut n0 n1; never heal")
    assert cells(run, "ops available") == [1500, pytest.approx(1 / 15, abs=0.01)]


@pytest.mark.thorough
def test_latency_includes_the_wait_in_the_client():
    run = as_program(evenly(1500, 0.0002, "write"), costs=sim.Costs.reference().times(100), round_trip_ms=2)
    assert run.summary()["write_p50_ms"] == pytest.approx(run.value["median_ms"], rel=0.02)


def test_four_loads_in_twenty_calls_are_sixteen_hits():
    def program(cluster):
        cache = cluster.sync_client()
        for number in range(20):
            cache.get_or_set(f"k{number % 4}", lambda: b"v", ttl=100)
            time.sleep(0.1)

    assert sim.run(program=program, faults=0).summary()["hit"] == 0.8


def test_a_name_that_its_map_lacks_is_a_miss():
    async def program(cluster):
        user = (await cluster.client()).map_("user")
        await user.set_many({"name": b"Ada", "removed": b""})
        await user.remove("removed")
        for name in ("name", "removed", "never"):
            await user.get(name)
        return await user.size()

    run = sim.run(program=program, faults=0)
    assert list(run.ops.query("kind == 'read'").outcome) == ["ok", "miss", "miss", "ok"]
    assert cells(run, "value hit") == [1, 0.5]


def test_a_read_of_the_library_has_a_row_only_if_the_call_fails_with_it():
    async def program(cluster):
        cache = await cluster.client()
        await cache.set_("tags").add("red")
        assert await cache.set_("tags").contains("red")
        await asyncio.sleep(5)
        with pytest.raises(quorumcache.Unavailable):
            await cache.set_("others").add("red")

    run = sim.run(program=program, timeline="at 3 s kill n0 n1; never heal")
    assert cells(run, "error ops ok failed hit") == ["", 3, 2, 1, 1]


def test_the_pages_of_a_large_value_are_no_calls():
    async def program(cluster):
        await (await cluster.client()).set("large", bytes(1_100_000))

    assert list(sim.run(program=program, faults=0).ops.query("kind == 'write'").key) == ["large"]


def test_a_cancelled_write_is_unknown_and_an_abandoned_one_pending():
    async def program(cluster):
        cache = await cluster.client()
        await asyncio.sleep(2)
        abandoned = asyncio.create_task(cache.set("a", b""))
        with suppress(TimeoutError):
            await asyncio.wait_for(cache.set("b", b""), 1)
        raise ValueError(abandoned.done())

    run = sim.run(program=program, timeline="at 1 s cut n0 n1; never heal")
    assert cells(run, "ops pending unknown error violated") == [2, 1, 1, "ValueError: False", "program"]


def test_the_call_of_a_killed_client_does_not_count():
    async def worker(cluster):
        cache = await cluster.client()
        await asyncio.sleep(max(0, 1.95 - time.monotonic()))
        await cache.get("k")

    async def program(cluster):
        await sim.process(worker, cluster)

    run = sim.run(program=program, round_trip_ms=100, timeline="at 2 s kill client 1; at 3 s heal")
    assert list(run.ops.outcome) == ["pending", "miss"]
    assert cells(run, "error ops available") == ["", 1, 1]


async def ten_writes(cluster, seconds):
    cache = await cluster.client()
    for _ in range(10):
        await cache.set("k", b"")
    await asyncio.sleep(seconds - time.monotonic())
    return 2 * seconds


def test_a_sweep_has_the_settings_the_result_and_the_busy_shares():
    grid = {"timeline": [None, "at 0 s kill n3; never heal"]}
    costs = {"write_us": 1000, "call_us": 4000}  # A node pays twice for each write.
    table = sim.sweep(grid, [7], jobs=1, program=partial(ten_writes, seconds=2), costs=costs, faults=0)
    for row in table.itertuples():
        assert (row.node_busy, row.client_busy, row.virtual_s) == pytest.approx((0.01, 0.02, 2), rel=0.01)
        assert (row.seed, row.seconds, row.value) == (7, 2, 4)
        assert (row.version_quorumcache, row.version_python) == (VERSION, platform.python_version())
        assert row.digest in row.recipe
        assert row.code in row.recipe
    assert table.timeline[1] == grid["timeline"][1]
    assert (table.digest.nunique(), table.code.nunique()) == (2, 1)


def hit_ratio_of_ten(call):
    def program(cluster):
        cache = cluster.sync_client()
        for number in range(10):
            call(cache, number)
            time.sleep(0.1)

    row = sim.run(program=program, faults=0).summary()
    assert row["error"] == ""
    return row["hit"]


@pytest.mark.parametrize("options", [{"lock": "exact"}, {"tags": ["tag"]}], ids=["lock", "tags"])
def test_two_loads_in_ten_calls_are_eight_hits(options):
    assert hit_ratio_of_ten(lambda cache, n: cache.get_or_set(f"k{n % 2}", lambda: b"v", ttl=100, **options)) == 0.8


def test_the_write_of_a_large_value_is_no_hit():
    assert hit_ratio_of_ten(lambda cache, n: cache.get("absent") if n else cache.set("large", bytes(1_100_000))) == 0


def test_an_invalidated_result_is_no_hit_even_beside_a_new_token():
    def call(cache, number):
        if number in (4, 8):
            cache.invalidate_tags("tag")
        cache.get_or_set(f"k{number % 2}", lambda: b"v", ttl=100, tags=["tag"])

    assert hit_ratio_of_ten(call) == 0.4  # Both keys are loaded three times.


def test_a_scope_that_remembers_a_shared_token_turns_no_hit_into_a_miss():
    def load_all(cache):
        for key in "abcde":
            cache.get_or_set(key, lambda: b"v", ttl=100, tags=["all", key])

    def program(cluster):
        load_all(cluster.sync_client())
        time.sleep(1)
        with (reader := cluster.sync_client()).scope():
            load_all(reader)

    assert sim.run(program=program, faults=0).summary()["hit"] == 0.5


@both_engines
def test_the_delay_of_a_slow_node_does_not_grow_under_load(engine):
    story = "at 0.5 s kill n0; at 0.5 s let n1 lie slow; at 4 s heal n1; never heal"
    run = engine(evenly(80, 0.05), round_trip_ms=10, timeline=story)
    assert run.summary()["available"] == 1
    assert run.summary()["read_p50_ms"] > 300
    assert run.ops.query("phase == 'faults'").latency_ms.max() < 700  # A read may wait for one earlier batch.


def test_a_message_to_a_paused_node_keeps_its_time_of_sending():
    run = on_core(evenly(1, 0), timeline="at 0.5 s pause n0 n1; at 2 s heal")
    first = run.messages.query("source == 'client 0' and target == 'n0' and kind == 'Read'").iloc[0]
    assert (first.sent_us, first.arrived_us) == pytest.approx((1e6, 2e6), abs=5000)


def test_the_seed_of_a_control_run_does_not_choose_the_cost_of_a_read():
    """A client's first 16 reads ask all four nodes."""
    control = {"workload": lambda draw: evenly(10, 0.01, keys=1), "clients": 1, "faults": 0, "round_trip_ms": 2}
    assert [sim.run(seed=seed, **control).summary()["read_messages"] for seed in range(4)] == [8] * 4


def test_a_given_number_of_operations_counts_although_it_is_the_default():
    free, given = sim.run(seed=7), sim.run(seed=7, operations=200)
    assert free.plan.script
    assert sum(len(ops) for *_, ops in given.plan.steps) == 200
    for run in (free, given):
        assert not sim.replay(run.recipe, jobs=1)["differs"].any()


def test_an_invalidated_result_is_no_hit_in_a_scope():
    def program(cluster):
        for _ in range(2):
            with (cache := cluster.sync_client()).scope():
                cache.invalidate_tags("tag")
                for key in "abcde":
                    cache.get_or_set(key, lambda: b"v", ttl=100, tags=["tag"])
            time.sleep(1)

    assert cells(sim.run(program=program, faults=0), "error miss hit") == ["", 10, 0]


@pytest.mark.parametrize(
    ("read", "outcomes"),
    [
        (lambda cache: cache.map_("prices").items(), ["failed"]),
        (lambda cache: cache.get("a", strict=True), ["failed"]),
        (lambda cache: cache.get_many(["a", "b"], strict=True), ["failed", "failed"]),
        (lambda cache: cache.get("a"), ["miss"]),
    ],
)
def test_an_uncertain_miss_was_served_unless_it_raises(read, outcomes):
    async def program(cluster):
        cache = await cluster.client()
        await cache.map_("prices").set("tea", b"3")
        await cache.set_many({"a": b"", "b": b""})
        await asyncio.sleep(2)
        await read(cache)

    run = sim.run(program=program, timeline="at 1 s kill n0; at 1 s wipe n1; at 1.1 s heal n1; never heal")
    assert list(run.ops.outcome) == ["ok"] * 3 + outcomes
    assert ("Unavailable" in run.raw.error) == ("failed" in outcomes)


def test_a_read_under_loss_takes_one_round_trip_if_it_hears_the_value_and_two_hashes():
    graph = nx.complete_graph(["client 0", "n0", "n1", "n2", "n3"])
    nx.set_edge_attributes(graph, 10, "round_trip_ms")
    nx.set_edge_attributes(graph, 0.1, "loss")
    # The reads begin when all nodes have the value. A node that has missed a write is of no use to a fast read.
    calls = [sim.Call(0, "write", "k"), *(sim.Call(5 + at / 50, "read", "k") for at in range(1000))]
    run = sim.run(topology=graph, workload=lambda draw: calls, clients=1, faults=0, jitter_ms=0, checkers=())
    answers = 0.9**2
    expected = answers * (answers**3 + 3 * answers**2 * (1 - answers))
    reads = run.ops.query("phase == 'faults' and kind == 'read'")
    assert (reads["latency_ms"] < 12).mean() == pytest.approx(expected, abs=0.05)
