"""Anti-entropy (§8): a node gets the writes that it missed. A lying peer plants nothing and costs little."""

from collections.abc import Callable
from typing import Any

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Written
from quorumcache.core.model import DELETE
from quorumcache.core.node.upkeep import anti_entropy
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from tests.core.node.upkeep.anti_entropy import agree
from tests.support.batches import Draft, passed_on
from tests.support.cluster import Cluster, slot
from tests.support.fields import base_slot, cluster_of, delete_key, put
from tests.support.steps import finish, raise_floor, value_of

S = 1_000_000


def run(cluster: Cluster, index: int, *, seconds: int = 10, **options: int) -> AntiEntropy:
    """Run the anti-entropy of one node for some seconds of virtual time."""
    machine = AntiEntropy(cluster.nodes[index], first_id=index << 40, now_us=cluster.now_us, **options)
    end_us = cluster.now_us + seconds * S
    while cluster.now_us < end_us:
        step(cluster, machine)
        cluster.now_us = min(max(machine.deadline_us, cluster.now_us + 1000), end_us)
    return machine


def step(cluster: Cluster, machine: AntiEntropy) -> None:
    """Let the anti-entropy do what is due, and answer its requests."""
    machine.wake(cluster.now_us)
    while machine.outbox:
        out, machine.outbox = machine.outbox, []
        for nodes, request in out:
            for peer in nodes:
                reply = cluster.answer(peer, request)
                if reply is not None:
                    machine.receive(peer, reply, cluster.now_us)


def test_a_node_that_was_away_has_everything_again() -> None:
    cluster = cluster_of()
    client = cluster.client()
    finish(client, client.write("before", b"old"))
    cluster.down = {3}
    for i in range(40):
        assert isinstance(finish(client, client.write(f"k{i}", b"%d" % i)), Written)
    finish(client, client.write("before", b"new"))
    finish(client, client.delete("k0"))
    for i in range(30):
        finish(client, put(client, "map", b"%d" % i, b"x"))
    finish(client, put(client, "set", b"gone"))
    finish(client, delete_key(client, "set"))
    cluster.down = set()
    machine = run(cluster, 3, seconds=20)
    assert agree(cluster.nodes[3], cluster.nodes[0])
    assert cluster.nodes[3].slots.current[slot("k0")].header[2] == DELETE
    assert len(cluster.nodes[3].slots.keys[base_slot("map")].fields) == 30
    assert machine.repaired_count >= 41 + 31 + 1
    assert not any(machine.differing.values())
    cluster.down = {0}
    assert value_of(client, "before") == b"new"


def test_running_writes_are_left_to_their_writers() -> None:
    """Entries that are still being written are left to their writers.

    Otherwise busy nodes would spend most of their time listing these entries for each other.
    """
    cluster = cluster_of()
    client = cluster.client()
    machine = run(cluster, 3, seconds=9)
    for node in cluster.nodes.values():
        node.request_counts.clear()

    def asked(name: str) -> int:
        return sum(node.request_counts.get(name, 0) for node in cluster.nodes.values())

    for number in range(100):  # In these 10 s, node 3 misses half of the writes.
        cluster.down = {3} if number % 2 else set()
        finish(client, client.write("busy", b"%d" % number))
        cluster.down = set()
        cluster.now_us += S // 10
        step(cluster, machine)
    assert asked("ReadFull") == 0
    assert asked("ShardSums") <= 3
    run(cluster, 3, seconds=20)
    assert agree(cluster.nodes[3], cluster.nodes[0])


def test_a_busy_shard_is_not_skipped_in_an_epochs_first_comparison_with_a_peer() -> None:
    """A revoked entry that one node had was overdue there, and reads failed until the others had fetched it."""
    cluster = cluster_of()
    client = cluster.client()
    run(cluster, 3, seconds=9)
    machine = run(cluster, 3, seconds=0)
    for node in cluster.nodes.values():
        node.request_counts.clear()
    for number in range(50):
        cluster.down = {3} if number % 2 else set()
        finish(client, client.write("busy", b"%d" % number))
        cluster.down = set()
        cluster.now_us += S // 10
        step(cluster, machine)
    assert [cluster.nodes[peer].request_counts.get("ShardList") for peer in (0, 1)] == [1, 1]


def test_a_large_key_is_compared_by_buckets() -> None:
    cluster = cluster_of()
    client = cluster.client()
    for begin in range(0, 2000, 200):
        tokens = [put(client, "map", b"%d" % i, b"old") for i in range(begin, begin + 200)]
        for token in tokens:
            finish(client, token)
    cluster.down = {3}
    finish(client, put(client, "map", b"7", b"new"))
    cluster.down = set()
    machine = run(cluster, 3)
    assert agree(cluster.nodes[3], cluster.nodes[0])
    assert machine.repaired_count == 1


@pytest.mark.parametrize("obstacle", [None, "a peer is down", "the node has evicted", "a commit arrives"])
def test_an_entry_below_the_floor_is_taken_only_from_q_peers_and_after_a_wait(obstacle: str | None) -> None:
    """§8, rule 10: The node may have forgotten a newer entry, or may confirm one meanwhile."""
    cluster = cluster_of()
    client, node = cluster.client(), cluster.nodes[3]
    cluster.down = {3}
    finish(client, client.write("k", b"v"))
    newer = Draft(cluster.configuration, "w2").put("k", b"newer", at_us=cluster.now_us + S // 2).entry()
    cluster.down = {2} if obstacle == "a peer is down" else set()
    raise_floor(cluster, 3, "k", cluster.now_us + S)
    node.slots.memory.pools[0].evicted_us = cluster.now_us + S if obstacle == "the node has evicted" else 0
    cluster.advance(6 * S)
    machine = AntiEntropy(node, first_id=0, now_us=cluster.now_us)
    for second in range(30):
        step(cluster, machine)
        if obstacle == "a commit arrives" and second % 5 == 0:
            reply = node.handle(passed_on(newer, cluster.configuration), cluster.now_us)
            assert isinstance(reply, m.CommitReply)
            assert reply.codes == bytes([m.EVICTED])
        assert second >= 10 or slot("k") not in node.slots.current
        cluster.advance(S)
    assert (slot("k") in node.slots.current) == machine.repaired_count == (obstacle is None)
    if obstacle is None:
        assert not node.missed


def test_a_newer_entry_is_not_replaced_by_an_older() -> None:
    cluster = cluster_of()
    client = cluster.client()
    finish(client, client.write("k", b"old"))
    cluster.down = {0}
    finish(client, client.write("k", b"new"))
    cluster.down = set()
    run(cluster, 3)
    assert cluster.nodes[3].slots.current[slot("k")].salted[16:] == b"new"
    run(cluster, 0)
    assert cluster.nodes[0].slots.current[slot("k")].salted[16:] == b"new"


def liars() -> dict[str, Callable[[m.Request, m.Reply], m.Reply | None]]:
    def other_sums(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.ShardSumsReply):
            return m.ShardSumsReply(reply.id, reply.clock_us, b"x" * len(reply.sums))
        return reply

    def invents(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.ShardSumsReply):
            return m.ShardSumsReply(reply.id, reply.clock_us, b"x" * len(reply.sums))
        if isinstance(reply, m.ShardListReply):
            items = [m.Named(item.slot, b"y" * 32, item.time_us + S) for item in reply.items]
            return m.ShardListReply(reply.id, reply.clock_us, items, True)
        if isinstance(reply, m.ReadFullReply):
            for answer in reply.answers:
                if answer.entry is not None:
                    answer.entry.salted = b"salt of sixteen.forged"
        return reply

    def silent(request: m.Request, reply: m.Reply) -> None:
        return None

    def short(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.ShardSumsReply):
            return m.ShardSumsReply(reply.id, reply.clock_us, b"")
        return reply

    def rejects(request: m.Request, reply: m.Reply) -> m.Reply:
        return m.Reject(request.id, reply.clock_us, m.OVERLOADED, "no")

    return {"other sums": other_sums, "invents": invents, "silent": silent, "short": short, "rejects": rejects}


def test_a_lying_peer_plants_nothing_and_holds_nobody_up() -> None:
    for name, lie in liars().items():
        cluster = cluster_of()
        client = cluster.client()
        cluster.down = {3}
        for i in range(10):
            finish(client, client.write(f"k{i}", b"v"))
        finish(client, put(client, "set", b"a"))
        cluster.down = set()
        cluster.lies[0] = lie
        machine = run(cluster, 3, seconds=60)
        assert agree(cluster.nodes[3], cluster.nodes[1]), name
        assert machine.repaired_count == 12, name
        if name == "invents":
            # Useless rounds earn the peer pauses, so it costs less and less.
            asked = cluster.nodes[0].request_counts.get("ReadFull", 0)
            assert asked < 30 * 10 / 2, asked


def test_the_budget_bounds_what_is_asked_for() -> None:
    cluster = cluster_of()
    client = cluster.client()
    cluster.down = {3}
    for i in range(60):
        finish(client, client.write(f"k{i}", b"v" * 3000))
    cluster.down = set()
    cluster.now_us += cluster.configuration.op_time_us
    slow = run(cluster, 3, seconds=4, bytes_per_s=20_000)
    # Each entry costs about 4 KiB. Only requests that are in flight may exceed the budget.
    assert 0 < slow.repaired_count <= 20 + 8 * 8
    run(cluster, 3, seconds=30, bytes_per_s=20_000)
    assert agree(cluster.nodes[3], cluster.nodes[0])


def test_anti_entropy_skips_recovering_shards() -> None:
    """Anti-entropy leaves out shards that recover.

    A wiped node lacks everything, and nearly all of it is below its floor. Listing it in each round would take more
    time than the recovery.
    """
    cluster = cluster_of()
    client = cluster.client()
    for token in [client.write(f"k{i}", b"v") for i in range(50)]:
        finish(client, token)
    cluster.start(3)
    run(cluster, 3)
    counts = cluster.nodes[0].request_counts
    assert counts.get("ShardList", 0) == counts.get("ShardSums", 0) == 0
    late = cluster.client()
    cluster.down = {3}
    cluster.advance(4 * S)
    assert isinstance(finish(late, late.write("new", b"v")), Written)
    cluster.down = set()
    for shard in cluster.nodes[3].slots.shards:
        cluster.nodes[3].slots.activate(shard)
    run(cluster, 3)
    assert value_of(late, "new") == b"v"
    assert slot("new") in cluster.nodes[3].slots.current


@pytest.mark.parametrize(("count", "size", "bytes_per_s"), [(40, 100, 4 << 20), (60, 3000, 20_000), (200, 50, 50_000)])
def test_a_node_that_was_away_is_complete_within_the_stated_time(count: int, size: int, bytes_per_s: int) -> None:
    """A node that was away is complete in the time that §7 states, even if one peer is down."""
    cluster = cluster_of()
    client = cluster.client()
    cluster.down = {3}
    for token in [client.write(f"k{i}", b"v" * size) for i in range(count)]:
        finish(client, token)
    cluster.down = {0}
    # A silent peer delays a round by 10 s.
    stated_s = 2 * 3 + 10 + count * (size + 1024 + 256) // bytes_per_s + 1
    run(cluster, 3, seconds=stated_s, bytes_per_s=bytes_per_s)
    assert agree(cluster.nodes[3], cluster.nodes[1])


def test_a_peer_that_names_keys_without_end_holds_nobody_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer that lists keys without end cannot hold up a round, even if each of its pages looks correct."""
    monkeypatch.setattr(anti_entropy, "WASTED_BYTES_MAX", 200_000)
    cluster = cluster_of()
    client = cluster.client()
    cluster.down = {3}
    for i in range(10):
        finish(client, client.write(f"k{i}", b"v"))
    cluster.down = set()
    pages = 0

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        nonlocal pages
        if isinstance(reply, m.ShardSumsReply):
            return m.ShardSumsReply(reply.id, reply.clock_us, b"x" * len(reply.sums))
        if isinstance(request, m.ShardList):
            pages += 1
            here = (slot(f"{pages:05}-{n}") for n in range(4000))
            names = sorted(s for s in here if cluster.configuration.shard_of(s) == request.shard)[:100]
            items = [m.Named(s, b"y" * 32, cluster.now_us + 60 * S) for s in names]
            return m.ShardListReply(reply.id, reply.clock_us, items, True)
        return reply

    cluster.lies[0] = lie
    machine = run(cluster, 3, seconds=20)
    assert agree(cluster.nodes[3], cluster.nodes[1])
    assert machine.rounds_count > 3
    assert machine.useless_count > 0


def test_one_reply_makes_a_node_hash_only_a_bounded_number_of_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty peer answers for all shards at once. The node's clients must not wait while it hashes all its own."""
    cluster = cluster_of()
    client, cluster.down = cluster.client(), {3}
    for i in range(40):
        finish(client, client.write(f"k{i}", b"v"))
    cluster.down = {1, 2}
    shards, take, hashed = cluster.nodes[0].slots.shards, AntiEntropy._take_sums, []

    def counted(*arguments: Any) -> None:
        unhashed = [shard for shard in shards if shard.slots and not shard.sum]
        take(*arguments)
        hashed.append(sum(bool(shard.sum) for shard in unhashed))

    monkeypatch.setattr(anti_entropy, "SUM_WORK_MAX", 0)
    monkeypatch.setattr(AntiEntropy, "_take_sums", counted)
    run(cluster, 0, seconds=60)
    assert max(hashed) == 1 < sum(hashed) == sum(bool(shard.slots) for shard in shards)
