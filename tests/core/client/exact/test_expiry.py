"""An exact key stays missing once a reader has seen it expire (§17, expiry)."""

import itertools
import random
from collections.abc import Sequence
from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Changer, IfLive, Replacement
from quorumcache.core.client.outcome import (
    Decided,
    Found,
    Listed,
    Missed,
    Unchanged,
)
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.cross_check import PASSED, cross_check
from quorumcache.core.model import PUT, digest_of, header_expires_at
from quorumcache.core.node.store.exact.isolation import Isolation
from quorumcache.core.node.upkeep.exact.reported_holds import LONE_HOLDS_MAX, ReportedHolds
from tests.core import transactions as tx
from tests.support import exact
from tests.support.cluster import Client, Cluster, configuration_of
from tests.support.exact import exact_configuration, lock_slot
from tests.support.steps import S

Sent = list[tuple[int, m.Request]]


class Skewed(Cluster):
    """A cluster whose nodes have clocks of their own, and forget and reap on time."""

    def __init__(self, offsets_us: Sequence[int] = (0, 0, 0, 0)) -> None:
        super().__init__(configuration=exact_configuration())
        self.offsets_us = offsets_us

    def answer(self, node: int, request: m.Request) -> m.Reply | None:
        self.now_us += self.offsets_us[node]
        try:
            return super().answer(node, request)
        finally:
            self.now_us -= self.offsets_us[node]

    def wait(self, length_us: int) -> None:
        for part_us in [S] * (length_us // S) + [length_us % S]:
            self.advance(part_us)
            for index, node in self.nodes.items():
                if index not in self.down:
                    node.tick(self.now_us + self.offsets_us[index])


def touch(header: bytes, salted: bytes, now_us: int) -> Replacement | None:
    return Replacement(PUT, salted[16:], now_us + 3600 * S) if header else None


def change(client: Client, changer: Changer) -> Any:
    return tx.outcome_of(client, exact.ask(client, changer))


def certain_value(client: Client) -> bytes | str | None:
    """Return the value, None for a miss that `strict=True` accepts, or "unknown"."""
    read = tx.run(client, lambda token: client.core.read(lock_slot(), token))
    if isinstance(read, Found):
        return read.salted[16:]
    return None if isinstance(read, Missed) and read.vouchers > 1 else "unknown"


def abandon(cluster: Cluster, changer: Changer, rounds: int, last_nodes: Sequence[int] = range(4)) -> Sent:
    """Let a client die after so many round trips. Its next request reaches `last_nodes`. Return the other requests."""
    dying = cluster.client()
    exact.ask(dying, changer)
    tx.play(dying, rounds)
    sent = dying.take()
    for node, request in sent:
        if node in last_nodes:
            cluster.answer(node, request)
    cluster.client()
    cluster.clients.remove(dying)
    return [(node, request) for node, request in sent if node not in last_nodes]


def denies_its_vote(cluster: Cluster, node: int, entry: Decided) -> None:
    """Return a lie: the node shows `entry` to readers as long expired, whatever it has voted for or locked."""

    def lie(request, reply):
        if isinstance(reply, m.ReadReply):
            values = [entry.header, entry.salted] if reply.values else []
            return m.ReadReply(reply.id, reply.clock_us + S, digest_of(entry.header), values)
        if isinstance(reply, m.ReadFullReply):
            return m.ReadFullReply(reply.id, reply.clock_us + S, [m.FullAnswer(x.entry, 0) for x in reply.answers])
        return reply

    cluster.lies[node] = lie


def test_a_read_does_not_wait_for_a_touch_of_a_live_key() -> None:
    for rounds in range(4):
        cluster = Skewed()
        reader = cluster.client(None)
        change(cluster.client("w3"), exact.put(b"login", 10 * S))
        abandon(cluster, touch, rounds)
        reader.core.read(lock_slot(), "read")
        assert (tx.play(reader, 9), type(reader.outcomes.get("read"))) == ([m.Read], Found)


def test_a_touch_works_at_the_size_limit() -> None:
    spaces = (NamespaceInfo("locks", "exact", value_bytes_max=100),)
    client = Cluster(configuration=configuration_of(namespaces=spaces, shards=1)).client()
    change(client, exact.put(bytes(100), 10 * S))
    assert isinstance(change(client, touch), Decided)


@pytest.mark.parametrize("reader", ["w2", None])
def test_votes_count_after_a_restart_with_stored_state(reader: str | None) -> None:
    """All nodes read their votes back in the form that storage keeps. Only n0 has the lock, and it is slow."""
    cluster = Skewed()
    other = cluster.client("w3")
    change(other, exact.put(b"login", 10 * S))
    abandon(cluster, touch, 2, [0])
    for node in cluster.nodes.values():
        instance = node.slots.instances.get(lock_slot())
        node.slots.instances.put_back(lock_slot(), msgpack.decode(msgpack.encode(instance), type=type(instance)))
    cluster.wait(10 * S + 1000)
    cluster.down = {0}
    seen = certain_value(cluster.client(reader))
    cluster.down = {3}
    change(other, exact.add(b"new"))
    assert (seen, certain_value(other)) != (None, b"login")


@pytest.mark.parametrize("reader", ["w2", None])
@pytest.mark.parametrize("life_s", [1, 40])
@pytest.mark.parametrize("late_s", [0, 25])
def test_a_liar_cannot_revive_a_key_with_a_lock_that_only_it_has(reader: str | None, life_s: int, late_s: int) -> None:
    """n0 lies, n1 and n2 have voted, and n3 has not. The dead client's lock reached only n0, which shows it later."""
    cluster = Skewed()
    other = cluster.client("w3")
    first = change(other, exact.put(b"login", life_s * S))
    cluster.down = {3}
    abandon(cluster, touch, 2, [0])
    cluster.down = set()
    denies_its_vote(cluster, 0, first)
    cluster.wait((life_s + late_s) * S + 1000)
    cluster.down = {2}
    seen = certain_value(cluster.client(reader))
    del cluster.lies[0]
    change(other, exact.add(b"new"))
    cluster.down = set()
    assert (seen, certain_value(other)) != (None, b"login")


@pytest.mark.parametrize("reader", ["w2", None])
@pytest.mark.parametrize("late_s", [1, 30, 90])
def test_a_commit_that_comes_long_after_the_expiry_revives_nothing(reader: str | None, late_s: int) -> None:
    """The touch was decided. Only n0 has stored it, and is then away for `late_s`."""
    cluster = Skewed()
    other = cluster.client("w3")
    change(other, exact.put(b"login", 3 * S))
    abandon(cluster, touch, 3, [0])
    cluster.down = {0}
    cluster.wait((3 + late_s) * S)
    seen = certain_value(cluster.client(reader))
    cluster.down = {3}
    assert (seen, certain_value(other)) != (None, b"login")


@pytest.mark.parametrize("offsets_ms", [(0, 450, 450, -450), (-450, -450, 450, 450), (450, -450, 0, 0)])
def test_clocks_that_differ_revive_nothing(offsets_ms: tuple[int, ...]) -> None:
    """Reader and writer hear different nodes, so their cluster times differ too."""
    results = set()
    for at_ms in range(-700, 800, 350):
        for reader_lacks, writer_lacks in ((0, 2), (1, 3), (3, 1), (2, 0)):
            cluster = Skewed([1000 * each for each in offsets_ms])
            reader, writer = cluster.client(None), cluster.client()
            first = change(cluster.client("w3"), exact.put(b"login", 10 * S))
            cluster.wait(header_expires_at(first.header) - cluster.now_us + 1000 * at_ms)
            cluster.down = {reader_lacks}
            seen = certain_value(reader)
            cluster.down = {writer_lacks}
            touched = change(writer, touch)
            assert isinstance(touched, Decided | Unchanged), touched
            results.add((seen, isinstance(touched, Decided)))
    assert (None, True) not in results
    assert {(b"login", True), (None, False)} <= results


@pytest.mark.parametrize("rounds", range(1, 4))
def test_a_change_that_finds_the_key_expired_is_final_too(rounds: int) -> None:
    cluster = Skewed()
    other = cluster.client("w3")
    change(other, exact.put(b"login", 3 * S))
    abandon(cluster, touch, rounds, [0, 1])
    cluster.wait(4 * S)
    failed = change(other, exact.swap(b"other", b"x"))
    assert isinstance(failed, Unchanged)
    cluster.down = {3}
    change(other, exact.add(b"new"))
    assert (failed.header, certain_value(other)) != (b"", b"login")


def test_a_node_that_lost_its_state_learns_of_the_votes_before() -> None:
    """n1 loses its state and recovers. After that, n0 lies as above."""
    cluster = Skewed()
    other = cluster.client("w3")
    first = change(other, exact.put(b"login", 40 * S))
    cluster.down = {3}
    abandon(cluster, touch, 2, [0])
    cluster.down = set()
    cluster.lies[0] = lambda _, x: (
        replace(x, items=[m.ExactHeld(each.entry, None) for each in x.items]) if type(x) is m.ExactReportReply else x
    )
    recovery = exact.restart(cluster, 1)
    cluster.wait(25 * S)
    assert exact.recover(cluster, recovery)
    denies_its_vote(cluster, 0, first)
    cluster.wait(15 * S + 1000)
    cluster.down = {2}
    seen = certain_value(cluster.client(None))
    del cluster.lies[0]
    change(other, exact.add(b"new"))
    cluster.down = set()
    assert (seen, certain_value(other)) != (None, b"login")


@pytest.mark.parametrize("lie", ["clock", "digest"])
def test_a_liar_cannot_make_an_expiry_uncertain_or_a_touch_late(lie: str) -> None:
    cluster = Skewed()
    writer, reader = cluster.client(), cluster.client(None)
    change(writer, exact.put(b"login", 10 * S))
    cluster.lies[0] = lambda _, reply: replace(reply, clock_us=reply.clock_us + 3600 * S)
    assert isinstance(change(writer, lambda *entry: replace(touch(*entry), expires_at_us=entry[2] + 20 * S)), Decided)
    cluster.wait(20 * S + 1000)

    def lies(_, reply):
        if lie == "digest" and type(reply) is m.ReadReply:
            return replace(reply, digests=bytes(31) + b"x")
        return replace(reply, clock_us=0)

    cluster.lies[0] = lies
    reader.core.read(lock_slot(), "read")
    assert len(tx.play(reader, 9)) <= 2
    assert reader.outcomes["read"].vouchers == 3


@pytest.mark.parametrize("rounds", range(1, 4))
@pytest.mark.parametrize("nodes", [[0], [0, 1], range(4)])
def test_an_abandoned_touch_blocks_neither_readers_nor_the_next_writer(rounds: int, nodes: Sequence[int]) -> None:
    cluster = Skewed()
    other = cluster.client("w3")
    change(other, exact.put(b"login", 3 * S))
    abandon(cluster, touch, rounds, nodes)
    cluster.wait(3 * S + 1000)
    cluster.down = {3}
    began_us = cluster.now_us
    assert certain_value(cluster.client("w2")) != "unknown"
    assert certain_value(cluster.client(None)) != "unknown"
    assert isinstance(change(other, exact.put(b"new")), Decided)
    assert cluster.now_us - began_us < 2 * S


def test_a_vote_alone_holds_up_a_reader_without_rights_for_less_than_a_minute() -> None:
    cluster = Skewed()
    change(cluster.client("w3"), exact.put(b"login", 3 * S))
    abandon(cluster, touch, 1)
    cluster.wait(45 * S)
    assert certain_value(cluster.client(None)) is None


@pytest.mark.parametrize("seed", range(8))
def test_random_races_around_an_expiry(seed: int) -> None:
    """Messages are late or lost, and clocks differ. No certain miss may come before a read of the value begins."""
    draw = random.Random(seed)
    cluster = Skewed([draw.choice([0, 1]) * draw.randrange(-300_000, 300_000) for _ in range(4)])
    clients = [cluster.client(name) for name in ("w1", "w2", "w3", None)]
    first = change(clients[0], exact.put(b"login", 30 * S))
    end_us = header_expires_at(first.header)
    if draw.random() < 0.5:
        denies_its_vote(cluster, draw.randrange(4), first)
    cluster.wait(end_us - cluster.now_us - 400_000)
    under_way, open_, calls, missed_us = [], {}, 0, None
    while open_ or calls < 12:
        cluster.now_us += draw.randrange(8000)
        if calls < 12 and draw.random() < 0.05:
            calls += 1
            client = draw.choice(clients)
            if client in clients[:2] and cluster.now_us > end_us - 200_000:
                open_[exact.ask(client, touch)] = client, cluster.now_us
            else:
                client.core.read(lock_slot(), calls)
                open_[calls] = client, cluster.now_us
        for client in clients:
            client.core.wake(cluster.now_us)
            under_way += [(client, *each) for each in client.take() if draw.random() > 0.05]
        if under_way:
            client, node, request = under_way.pop(draw.randrange(len(under_way)))
            client.deliver(node, request)
        for token, (client, began_us) in list(open_.items()):
            if (outcome := client.outcomes.get(token)) is not None:
                del open_[token]
                is_miss = outcome.vouchers > 1 if type(outcome) is Missed else type(outcome) is Unchanged
                missed_us = missed_us or (cluster.now_us if is_miss else None)
                is_prolonged = isinstance(outcome, Found | Decided) and header_expires_at(outcome.header) > end_us
                assert not (missed_us and is_prolonged), (missed_us - end_us, began_us - end_us)
    cluster.lies.clear()
    assert not (missed_us and certain_value(clients[2]) == b"login" and cluster.now_us > end_us + S)


def test_votes_after_the_expiry_prolong_nothing() -> None:
    """The touch has read the live value. Its request for votes arrives after a reader has seen the miss."""
    cluster = Skewed()
    slow, reader = cluster.client(), cluster.client(None)
    change(cluster.client("w3"), exact.put(b"login", S))
    token = exact.ask(slow, touch)
    tx.play(slow, 1)
    votes = slow.take()
    cluster.clients.remove(slow)
    cluster.wait(S + 1000)
    assert certain_value(reader) is None
    cluster.clients.append(slow)
    for node, request in votes:
        slow.deliver(node, request)
    assert isinstance(tx.outcome_of(slow, token), Unchanged)
    assert certain_value(reader) is None


def test_a_node_whose_clock_is_behind_vouches_for_no_expiry() -> None:
    """n0 lies that the expiry has passed, and n1 is ahead. n2 and n3 could still vote in time."""
    cluster = Skewed([0, 400_000, 0, 0])
    first = change(cluster.client(), exact.put(b"login", S))
    denies_its_vote(cluster, 0, first)
    cluster.wait(header_expires_at(first.header) - cluster.now_us - 200_000)
    cluster.down = {3}
    reader = cluster.client(None)
    reader.core.read(lock_slot(), "read")
    tx.play(reader, 3)
    assert "read" not in reader.outcomes
    assert tx.outcome_of(reader, "read").vouchers == 3


def test_a_header_from_before_the_expiry_gets_no_votes_when_the_holds_end() -> None:
    cluster = Skewed()
    first = change(cluster.client("w3"), exact.put(b"login", 3 * S))
    late = exact.Hand(cluster.configuration, cluster.now_us + S, after=first.header)
    for passed_s, code in ((10, m.OK), (25, m.BELOW_FLOOR)):
        now_us = header_expires_at(first.header) + passed_s * S
        assert cluster.nodes[0].handle(late.vote(late.ballot(now_us)), now_us).code == code


def test_a_conditional_write_of_a_large_value_does_not_replace_an_expired_one() -> None:
    cluster = Skewed()
    client = cluster.client()
    first = change(client, exact.put(b"old", S))
    second = change(client, IfLive(first.header, Replacement(PUT, b"new", cluster.now_us + S)))
    cluster.wait(2 * S)
    assert isinstance(change(client, IfLive(second.header, Replacement(PUT, b"late"))), Unchanged)


def listed(client: Client) -> tuple[list[bytes], list[int]]:
    part = tx.run(client, lambda token: client.core.scan(b"locks", b"", m.Position(0), 10, token))
    assert isinstance(part, Listed), part
    return part.keys, part.doubtful


@pytest.mark.parametrize("late_s", [1, 90])
def test_a_listing_has_to_read_a_key_that_may_be_prolonged(monkeypatch: pytest.MonkeyPatch, late_s: int) -> None:
    """The touch was decided. Only n0 has stored it, and is away. After 90 s, the others have only a lapsed lock."""
    monkeypatch.setattr(Isolation, "has_peers", True)
    cluster = Skewed()
    other = cluster.client("w3")
    change(other, exact.put(b"login", 3 * S))
    tx.outcome_of(other, exact.ask(other, exact.put(b"x", 3 * S), "untouched"))
    abandon(cluster, touch, 3, [0])
    cluster.down = {0}
    cluster.wait((3 + late_s) * S)
    assert listed(other) == ([b"k"], [0])


def test_a_node_that_holds_an_expired_key_passes_the_check_of_its_peers() -> None:
    cluster = Skewed()
    change(cluster.client("w3"), exact.put(b"login", S))
    abandon(cluster, touch, 1)
    cluster.wait(2 * S)
    steps = cross_check(cluster.configuration, cluster.nodes[1].verifier, itertools.count().__next__, lock_slot())
    reply = cluster.answer(0, next(steps))
    assert reply.answers[0].is_held
    with pytest.raises(StopIteration) as end:
        steps.send(cluster.answer(0, steps.send(reply)))
    assert end.value.value == PASSED


def test_a_liar_can_give_a_recovering_node_only_a_limited_number_of_holds() -> None:
    holds = ReportedHolds()
    assert sum(holds.admit([0], f=1) for _ in range(2 * LONE_HOLDS_MAX)) == LONE_HOLDS_MAX
    assert [holds.admit(reporters, f=1) for reporters in ([], [0], [2], [0, 2])] == [False, False, True, True]
