"""Partitions and slow links hold on real nodes, for each way to reach a node, and mean the same in the simulator."""

import asyncio
import math
import time
from unittest.mock import AsyncMock, Mock

import pytest

import sim
from quorumcache import Misuse, Unavailable
from quorumcache.testing import LocalCluster
from quorumcache.testing.display import fault_sentence
from quorumcache.testing.network import Network
from quorumcache.testing.relay import Direction
from quorumcache.testing.timeline import LinkEnds, LinkState, parse_faults, parse_timeline
from tests.support.two_writers import result_of

PARTITION = "partition ada n0 | bob n1 n2 n3"


@pytest.fixture
def cluster():
    with LocalCluster(live=True, writers=["ada", "bob", "eve"], shards=1, op_time=2) as cluster:
        yield cluster


@pytest.mark.thorough
def test_a_partition_holds_for_a_busy_client_in_a_new_epoch_and_for_explain(cluster, tmp_path):
    ada, bob = cluster.sync_client("ada"), cluster.sync_client("bob")
    cluster.revoke("eve")
    ada.set("colour", b"red")
    for _ in range(600):  # A blocking client then opens further sessions.
        assert ada.get("colour") == b"red"
    outbox = ada.outbox(tmp_path)
    for _ in range(2):  # A cell may run twice.
        cluster.inject(PARTITION)
    assert repr(cluster).endswith(f"ada, bob, eve (revoked)\n  faults:  {PARTITION}")
    outbox.set_("cart").add("tea")
    bob.set_("cart").add("milk")
    bob.set("colour", b"blue")
    with pytest.raises(Unavailable):
        ada.get("colour")
    assert not ada.explain("colour").has_quorum
    assert bob.explain("colour").votes == 3
    assert bob.set_("cart").members() == {"milk"}
    assert cluster.history().says_partition

    cluster.inject("heal")
    outbox.flush(timeout=60)
    assert (ada.set_("cart").members(), ada.get("colour")) == ({"milk", "tea"}, b"blue")
    assert cluster.history().verdict.findings == ""


@pytest.mark.thorough
async def test_one_of_two_async_clients_of_a_writer_is_cut(cluster):
    async with await cluster.client() as first, await cluster.client() as second:
        for sentence, says in [
            ("partition joe n0 | n1", "ada, bob"),
            ("partition ada | bob", "name nodes too"),
            ("cut client 3", "client 2"),
            ("kill client 1", "only be cut"),
        ]:
            with pytest.raises(Misuse, match=says):
                cluster.inject(f"cut n0 - n1; {sentence}")
        assert cluster.history().fault_rows == []
        await asyncio.to_thread(cluster.inject, "cut client 1; cut n0 - n1; cut n0 - n2; cut n0 - n3; cut ada - n0")
        await second.set("k", b"v")
        with pytest.raises(Unavailable):
            await first.get("k")
        assert (await cluster.status("n0"))["entries"] == 0
        await asyncio.to_thread(cluster.inject, "heal client 1 n0")
        assert await first.get("k") == b"v"
        assert repr(cluster).endswith("none")


@pytest.mark.parametrize("bandwidth", [5_000_000, 50_000_000])
async def test_a_link_carries_its_rate_although_timers_end_late(monkeypatch, bandwidth):
    async def sleep_as_epoll(seconds, sleep=asyncio.sleep):
        await sleep(math.ceil(seconds * 1000) / 1000)

    monkeypatch.setattr(asyncio, "sleep", sleep_as_epoll)
    source, sink = asyncio.StreamReader(), Mock(is_closing=bool, drain=AsyncMock())
    source.feed_data(bytes(size := 8 << 20))
    source.feed_eof()
    began_s = time.monotonic()
    await Direction(LinkState(bandwidth=bandwidth)).carry(source, sink)
    assert size / (time.monotonic() - began_s) == pytest.approx(bandwidth, rel=0.03)


@pytest.mark.parametrize("amount", ["to 1000 MB/s", "to 1234567.891 kB/s", "to 999999999 MB/s", "by 1234.567891 s"])
def test_inject_takes_a_fault_as_it_is_shown(amount):
    ends = LinkEnds(4, are_real=True)
    (event,) = parse_faults(f"slow n0 - n1 {amount}", ends, [], [])
    fault = event.fault
    assert parse_faults(fault_sentence(fault.kind, fault.target, fault.detail), ends, [], []) == [event]


async def test_many_faults_at_once_are_applied_to_each_relay_once(monkeypatch):
    text = ";".join(f"slow n0 - n1 by {ms} ms" for ms in [*range(1, 601), 600])
    network, states = Network(2, None), []
    await network.start()
    monkeypatch.setattr(Direction, "change", lambda _, state: states.append(state))
    for event in parse_faults(text, LinkEnds(2, are_real=True), [], []):
        network.change(event.fault, begins=event.begins)
    await asyncio.sleep(0)
    await network.stop()
    assert sorted(states) == [LinkState()] * 4 + [LinkState(delay_us=1000 * sum(range(601)))] * 4


async def test_healing_a_slow_link_frees_the_data_under_way():
    direction = Direction(LinkState(delay_us=3600 * 10**6))
    packet = asyncio.create_task(direction.travel(time.monotonic()))
    await asyncio.sleep(0)
    assert not packet.done()
    direction.change(LinkState())
    await packet


def test_a_plain_cluster_has_no_relay():
    cluster = LocalCluster()
    assert [node.address for node in cluster.configuration.nodes] == [
        f"127.0.0.1:{port}" for port in cluster._network.own_ports
    ]


@pytest.mark.parametrize(
    ("faults", "seconds"),
    [
        ("slow bob - n0 by 400 ms", 0.8),
        ("slow n0 -> bob to 0.1 kB/s; at 1.5 s heal n0", 0),
        ("cut bob - n0; at 1.5 s heal bob", 0),
    ],
)
def test_a_read_waits_for_a_needed_link_until_one_of_its_ends_is_healed(faults, seconds):
    async def program(cluster):
        bob = await cluster.client("bob")
        await bob.set("k", b"v")
        await asyncio.sleep(4)
        began = time.monotonic()
        assert await bob.get("k") == b"v"
        return time.monotonic() - began

    assert result_of(program, timeline=f"at 1 s kill n1; at 1 s {faults}; never heal") == pytest.approx(
        seconds, abs=0.1
    )


def test_a_write_takes_as_long_as_its_bytes_need():
    async def program(cluster):
        bob = await cluster.client("bob")
        await asyncio.sleep(2)
        began = time.monotonic()
        await bob.set("k", bytes(50_000))
        return time.monotonic() - began

    story = "at 1 s kill n0; at 1 s slow bob -> n1 to 100 kB/s; never heal"
    assert result_of(program, timeline=story) == pytest.approx(0.5, abs=0.1)


def test_a_fault_without_an_effect_is_not_silent():
    async def program(cluster):
        await cluster.client("ada")
        await asyncio.sleep(1)

    with pytest.warns(UserWarning, match="changes nothing"):
        parse_timeline("at 0 s partition n0 | n1; at 1 s heal n0", 4, [], ends=LinkEnds(4))
    with pytest.raises(sim.BadSetting, match="writer bob, but no client"):
        result_of(program, timeline="at 0 s cut bob")
    with pytest.warns(UserWarning, match="n3 never told the lie 'stale'"):
        result_of(program, timeline="at 0 s let n3 lie stale")
    with pytest.warns(UserWarning, match="n3 never told the lie 'votes_for_none'"):
        sim.run(timeline="at 0.1 s let n3 lie votes_for_none; at 1 s end")


def test_a_lie_that_was_told_gives_no_warning(recwarn):
    async def program(cluster):
        cache = await cluster.client()
        await cache.set("k", b"v")
        return await cache.get("k")

    story = "at 0 s corrupt n3; at 1 s end"
    assert result_of(program, timeline=story) == sim.run(program=program, timeline=story).value == b"v"
    assert not sim.run(timeline=story).violations
    assert not [each for each in recwarn if issubclass(each.category, UserWarning)]


@pytest.mark.parametrize("fault", [PARTITION, "cut ada"])
def test_the_simulator_knows_the_names_of_writers_too(fault):
    async def program(cluster):
        ada, bob = await cluster.client("ada"), await cluster.client("bob")
        await asyncio.sleep(2)
        await bob.set("stock", b"2")
        with pytest.raises(Unavailable):
            await ada.get("stock")
        async with sim.calm():
            assert await ada.get("stock") == b"2"

    sim.check(program, [0], writers=["ada", "bob"], timeline=f"at 1 s {fault}; at 30 s heal")


@pytest.mark.thorough
async def test_play_and_the_simulator_fail_the_same_client():
    story = "at 0 s partition client 0 n0 | client 1 n1 n2 n3; never heal"
    simulated = sim.run(timeline=story, clients=2, seed=0)
    async with LocalCluster(timeline=story) as cluster:
        played = await cluster.play(clients=2, seed=0)
    for run in (simulated, played):
        served = run.ops.query("phase == 'faults' and outcome in ('ok', 'miss')")
        assert set(served["client"]) == {1}
        assert run.faults[["kind", "target"]].to_numpy().tolist() == [["split", "client 0 n0 | client 1 n1 n2 n3"]]
