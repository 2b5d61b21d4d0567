"""Recovery of a node that started without stored state (§7): the wait, good sets, and lying reporters."""

from collections import Counter
from collections.abc import Callable

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.upkeep import recovery as repair
from quorumcache.core.node.upkeep import shard_reports
from quorumcache.core.node.upkeep.recovery import Recovery
from tests.core.node.recovery import OP_TIME_US, Restart
from tests.support.batches import SECOND_US, Draft, passed_on
from tests.support.cluster import START_US, Cluster, configuration_of, slot
from tests.support.steps import finish


def put(*nodes: int, key: str = "k", value: bytes = b"v", at_us: int = START_US) -> Callable[[Cluster], None]:
    """Return a function that makes some nodes hold an entry."""

    def fill(cluster: Cluster) -> None:
        entry = Draft(cluster.configuration).put(key, value, at_us=at_us).entry()
        for node in nodes:
            reply = cluster.nodes[node].handle(passed_on(entry, cluster.configuration), cluster.now_us)
            assert isinstance(reply, m.CommitReply)

    return fill


def both(*fills: Callable[[Cluster], None]) -> Callable[[Cluster], None]:
    def fill(cluster: Cluster) -> None:
        for one in fills:
            one(cluster)

    return fill


def raised(node: int, floor_us: int) -> Callable[[Cluster], None]:
    def fill(cluster: Cluster) -> None:
        slots = cluster.nodes[node].slots
        for shard in slots.shards:
            slots.floors.raise_plain(shard, floor_us)

    return fill


@pytest.mark.parametrize("f", [1, 2, 3])
def test_recovers_what_the_group_holds(f: int) -> None:
    """§7: With 2f+1 reports, the node takes the highest entry of each slot. Then the shard is active."""
    everyone = tuple(range(1, 3 * f + 1))
    restart = Restart(f, fill=both(put(*everyone), put(1, key="l", value=b"w")))
    restart.run()
    assert (restart.value(), restart.value("l")) == (b"v", b"w")
    assert not restart.node.slots.shards[0].recovering
    assert restart.recovery.recovered_count == 2


def test_waits_for_2_op_time() -> None:
    """§7: Recovery waits for 2 `op_time`.

    A running write may count a confirmation that the node sent before it lost its state. After the wait, all such
    writes have ended.
    """
    restart = Restart(fill=put(1, 2, 3))
    restart.run(2 * OP_TIME_US - 1)
    assert restart.asked == []
    assert restart.node.slots.shards[0].recovering
    restart.run(1 * SECOND_US)
    assert restart.value() == b"v"


def test_the_highest_entry_is_taken() -> None:
    """§7: The node takes the highest of the reported entries."""
    restart = Restart(fill=both(put(1, 2, value=b"old"), put(3, value=b"new", at_us=START_US + 1)))
    restart.run()
    assert restart.value() == b"new"


@pytest.mark.parametrize(("floor_us", "expected"), [(START_US - 1, b"v"), (START_US, None), (START_US + 1, None)])
def test_a_reporters_floor_casts_doubt_on_an_entry_that_it_lacks(floor_us: int, expected: bytes | None) -> None:
    """§7: An entry is not taken if a reporter lacks it and has a floor at or above its time."""
    restart = Restart(fill=both(put(1, 2), raised(3, floor_us)))
    restart.run()
    assert restart.value() == expected


def test_a_slow_peer_is_waited_for_if_its_report_can_end_a_doubt() -> None:
    """Node 1 has missed the entry. The report of node 6 is the fifth without doubt, and comes after the grace time."""
    restart = Restart(2, shards=8, fill=both(put(0, 2, 3, 4, 5, 6), raised(1, START_US)))
    cluster, held_back = restart.cluster, list[m.Reply]()

    def slow(node: int, _: m.Request, reply: m.Reply) -> m.Reply | None:
        if node == 6 and isinstance(reply, m.ReportReply) and reply.entries:
            return held_back.append(reply)
        return reply

    restart.tamper, cluster.now_us = slow, restart.recovery.deadline_us
    restart.run(OP_TIME_US)
    restart.recovery.receive(6, held_back[0], cluster.now_us)
    assert restart.recovery.finished
    assert restart.value() == b"v"


def test_an_entry_written_during_recovery_stays() -> None:
    """§7: If the slot got an entry after the start, this entry stays."""
    restart = Restart(fill=put(1, 2, 3))
    new_us = START_US + 3 * SECOND_US
    put(0, value=b"newer", at_us=new_us)(restart.cluster)
    restart.run()
    assert restart.value() == b"newer"


def test_promises_up_to_the_entry_are_dropped() -> None:
    """§7: A recovered entry drops the promises up to its stamp. Later promises stay."""
    restart = Restart(fill=put(1, 2, 3, at_us=START_US + 9 * SECOND_US))
    restart.cluster.now_us += 8 * SECOND_US
    for seconds in (9, 10):
        if seconds == 10:
            restart.cluster.now_us += SECOND_US
        draft = Draft(restart.cluster.configuration, "w2").put("k", at_us=START_US + seconds * SECOND_US - 1)
        reply = restart.node.handle(draft.prepare(), restart.cluster.now_us)
        assert isinstance(reply, m.PrepareReply)
        assert reply.bitmap == b"\1"
    restart.run()
    (promise,) = restart.node.slots.open[slot("k")]
    assert promise.header.time_us == START_US + 10 * SECOND_US - 1


def test_recovery_stores_no_entry_of_a_revoked_writer() -> None:
    """§7 and §11: If the highest entry is of a revoked writer, the slot stays empty.

    An older entry is not taken.
    """
    before = configuration_of(shards=1)
    now = configuration_of(shards=1, revoked=("w1",), epoch=2)
    cluster = Cluster(configuration=now)
    for node in cluster.nodes.values():
        node.verifier.chain[before.digest] = before
    old = Draft(now, "w2").put("k", b"older", at_us=START_US - 5).entry()
    new = Draft(before).put("k", b"revoked").entry()
    for index in (1, 2, 3):
        node = cluster.nodes[index]
        node.handle(passed_on(old, now), START_US)
    for index in (1, 2):
        # These nodes have not evicted the entry yet. They stored it in the earlier epoch.
        node = cluster.nodes[index]
        node.configuration = before
        node.handle(passed_on(new, before), START_US)
        node.configuration = now
    restart = Restart.__new__(Restart)
    restart.cluster, restart.asked = cluster, []
    restart.tamper = lambda node, request, reply: reply
    restart.node = cluster.start(0)
    restart.node.verifier.chain[before.digest] = before
    restart.recovery = Recovery(restart.node, cluster.now_us, first_id=0)
    restart.run()
    assert restart.recovery.finished
    assert restart.value() is None
    assert not restart.node.slots.shards[0].recovering


def test_without_enough_reports_it_asks_until_the_peer_returns() -> None:
    """§7, recovery rule 8."""
    restart = Restart(fill=put(1, 2, 3))
    restart.cluster.down = {2}
    restart.run()
    assert restart.node.slots.shards[0].recovering
    restart.cluster.down = set()
    restart.run()
    assert restart.recovery.finished
    assert restart.value() == b"v"


@pytest.mark.parametrize("pages", [6, 20], ids=["slow", "slower than a round"])
def test_peers_that_keep_sending_get_more_time(monkeypatch: pytest.MonkeyPatch, pages: int) -> None:
    """§7, recovery rule 8: A peer that keeps sending pages gets more than 2 `op_time`, and more next time."""
    monkeypatch.setattr(m, "REPORT_ENTRIES_MAX", 1)
    restart = Restart(fill=both(*(put(1, 2, 3, key=f"k{i}") for i in range(pages))))
    next_page_us = 0

    def one_page_in_op_time(peer: int, request: m.Request, reply: m.Reply) -> m.Reply | None:
        nonlocal next_page_us
        if peer == 1:
            if restart.cluster.now_us < next_page_us:
                return None
            next_page_us = restart.cluster.now_us + OP_TIME_US
        return reply

    restart.tamper = one_page_in_op_time
    restart.run(60 * OP_TIME_US)
    assert restart.recovery.finished
    assert restart.value("k0") == b"v"
    assert restart.recovery.abandoned_count == (pages == 20)


def test_the_silent_are_asked_again() -> None:
    """§1: The network may lose messages, so the node asks silent peers again."""
    restart = Restart(fill=put(1, 2, 3))
    lost: list[int] = []

    def lose_the_first_two(peer: int, request: m.Request, reply: m.Reply) -> m.Reply | None:
        lost.append(peer)
        return None if lost.count(peer) <= 2 else reply

    restart.tamper = lose_the_first_two
    restart.run()
    assert restart.value() == b"v"


def forged(reply: m.ReportReply, cluster: Cluster, how: str) -> m.Reply:
    """Return a report that no correct node would give."""
    draft = Draft(cluster.configuration).put("k", b"forged", at_us=START_US + 5)
    entry = draft.entry()
    if how == "a value of its own":
        reply.entries[0].salted = b"salt of sixteen.forged"
    elif how == "too few grants":
        reply.entries = [draft.entry(nodes=(0, 1))]
    elif how == "out of order":
        reply.entries = reply.entries[::-1]
    elif how == "a slot twice":
        reply.entries = [reply.entries[0], *reply.entries]
    elif how == "empty, yet more to come":
        reply.entries, reply.more = [], True
    else:
        raise AssertionError(entry)
    return reply


LIES = ("a value of its own", "too few grants", "out of order", "a slot twice", "empty, yet more to come")


@pytest.mark.parametrize("how", LIES)
@pytest.mark.parametrize("f", [1, 2])
def test_recovery_stores_nothing_forged_if_a_peer_lies(how: str, f: int) -> None:
    """§7: A report with an invalid entry does not count, and nothing forged is stored.

    With f = 1, the other reports are too few, and the shard stays recovering.
    """
    everyone = tuple(range(1, 3 * f + 1))
    restart = Restart(f, fill=both(put(*everyone), put(*everyone, key="l")))

    def lie(peer: int, request: m.Request, reply: m.Reply) -> m.Reply:
        assert isinstance(reply, m.ReportReply)
        return forged(reply, restart.cluster, how) if peer == 1 else reply

    restart.tamper = lie
    restart.run()
    assert restart.recovery.finished == (f > 1)
    expected = (None, None) if f == 1 else (b"v", b"v")
    assert (restart.value(), restart.value("l")) == expected


def test_a_report_with_an_entry_of_another_shard_does_not_count() -> None:
    """§7: A report with an entry of another shard does not count."""
    restart = Restart(2, shards=8, fill=put(*range(1, 7)))
    other = next(
        k
        for k in map(str, range(99))
        if restart.cluster.configuration.shard_of(slot(k)) != (restart.cluster.configuration.shard_of(slot("k")))
    )
    entry = Draft(restart.cluster.configuration).put(other, b"planted").entry()

    def lie(peer: int, request: m.Request, reply: m.Reply) -> m.Reply:
        assert isinstance(request, m.Report)
        assert isinstance(reply, m.ReportReply)
        home = restart.cluster.configuration.shard_of(slot(other))
        if peer == 1 and request.shard != home:
            reply.entries = [entry]
        return reply

    restart.tamper = lie
    restart.run()
    assert restart.value() == b"v"
    assert restart.value(other) is None


def test_replies_that_nobody_asked_for_are_ignored() -> None:
    """§1: A reply counts only if it has the id of a request and comes from the node that was asked."""
    restart = Restart(fill=put(1, 2, 3))
    restart.cluster.now_us += 2 * OP_TIME_US
    restart.recovery.wake(restart.cluster.now_us)
    (_, request), *_ = restart.recovery.outbox
    liar = m.ReportReply(request.id, 0, 0, [], False)
    for peer in (0, 2, 3):
        if peer != restart.recovery.outbox[0][0][0]:
            restart.recovery.receive(peer, liar, restart.cluster.now_us)
    restart.recovery.receive(1, m.ReportReply(1 << 40, 0, 0, [], False), restart.cluster.now_us)
    restart.run()
    assert restart.value() == b"v"


def test_a_report_comes_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """§7: A report comes in pages. A slot that no page names is absent at the reporter."""
    monkeypatch.setattr(m, "REPORT_ENTRIES_MAX", 3)
    keys = [f"k{i}" for i in range(10)]
    restart = Restart(fill=both(*(put(1, 2, 3, key=key) for key in keys), put(3, key="only")))
    restart.run()
    assert [restart.value(key) for key in [*keys, "only"]] == [b"v"] * 11
    assert len(restart.asked) == 3 * 4


def test_a_report_counts_with_the_highest_floor_of_its_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """§7: An entry that a reporter evicts between two pages counts as absent, with the higher floor."""
    monkeypatch.setattr(m, "REPORT_ENTRIES_MAX", 2)
    keys = [f"k{i}" for i in range(4)]
    restart = Restart(fill=both(*(put(1, 2, 3, key=key) for key in keys)))

    def evict_after_the_first_page(peer: int, request: m.Request, reply: m.Reply) -> m.Reply:
        slots = restart.cluster.nodes[1].slots
        if peer == 1 and slot("k3") in slots.current:
            slots.drop(slot("k3"))
        return reply

    restart.tamper = evict_after_the_first_page
    restart.run()
    assert restart.value("k3") is None
    assert restart.value("k0") == b"v"


@pytest.mark.parametrize("could_hold_it", [False, True])
def test_a_report_without_end_does_not_count(monkeypatch: pytest.MonkeyPatch, could_hold_it: bool) -> None:
    """A lying peer could report without end, so a report has a limited length."""
    monkeypatch.setattr(shard_reports, "SHARD_ENTRIES_MAX", 5)
    if not could_hold_it:
        monkeypatch.setattr(shard_reports, "ENTRY_OVERHEAD_BYTES", 1 << 40)
    restart = Restart(fill=both(*(put(1, 2, 3, key=f"k{i}") for i in range(6))))
    restart.run()
    assert restart.recovery.finished == bool(restart.node.slots.current) == could_hold_it


def test_the_report_of_a_second_empty_node_does_not_stand_in_for_a_paused_peer() -> None:
    restart = Restart(f=2, fill=put(*range(7)))
    restart.cluster.start(1)
    restart.cluster.down = {6}
    restart.run()
    assert not restart.recovery.finished
    restart.cluster.down = set()
    restart.run()
    assert restart.value() == b"v"


def test_a_liars_floor_and_a_paused_peer_make_the_node_skip_no_key() -> None:
    restart = Restart(f=2, fill=both(put(0, 2, 3, 4, 5, 6), put(*range(7), key="sure"), raised(1, START_US)))
    restart.cluster.down = {6}
    restart.run()
    assert (restart.recovery.finished, restart.value("sure")) == (False, b"v")
    restart.cluster.down = set()
    restart.run()
    assert (restart.recovery.finished, restart.value()) == (True, b"v")


@pytest.mark.parametrize("empty", [(1,), (1, 2)])
def test_empty_nodes_do_not_wait_for_a_dead_peer_that_could_save_no_key(empty: tuple[int, ...]) -> None:
    restart = Restart(f=2, fill=put(*range(7)) if len(empty) == 2 else None)
    for index in empty:
        restart.cluster.start(index)
    restart.cluster.down = {6}
    restart.run()
    assert restart.recovery.finished


def test_a_recovery_waits_while_the_disk_takes_no_writes() -> None:
    restart = Restart(fill=put(1, 2, 3))
    restart.cluster.now_us = restart.recovery.deadline_us
    restart.recovery.wake(restart.cluster.now_us)
    restart.node.slots.frozen = True
    restart.run()
    assert (restart.recovery.finished, len(restart.asked)) == (False, 3)
    restart.node.slots.frozen = False
    restart.run()
    assert restart.value() == b"v"


def test_shards_of_other_groups_are_not_recovered() -> None:
    """§9: A node recovers only the shards that it serves, and asks only the members of their groups."""
    configuration = configuration_of(nodes=7, shards=16)
    cluster = Cluster(configuration=configuration)
    node = cluster.start(2)
    recovery = Recovery(node, START_US, first_id=0)
    recovery.wake(START_US + 2 * OP_TIME_US)
    served = [i for i, group in enumerate(configuration.shard_groups) if 2 in group.members]
    asked = sorted((r.shard, peers[0]) for peers, r in recovery.outbox if isinstance(r, m.Report))
    members = [configuration.shard_groups[s].members for s in served]
    assert asked == sorted((s, p) for s, g in zip(served, members, strict=True) for p in g if p != 2)
    assert 0 < len(served) < 16
    assert [shard.recovering for shard in node.slots.shards] == [i in served for i in range(16)]


def test_many_shards_are_recovered_some_at_a_time() -> None:
    """At most `SHARDS_AT_ONCE_MAX` shards are recovered at once."""
    cluster = Cluster(configuration=configuration_of(shards=100))
    node = cluster.start(0)
    recovery = Recovery(node, START_US, first_id=0)
    recovery.wake(START_US + 2 * OP_TIME_US)
    assert len(recovery.outbox) == 3 * repair.SHARDS_AT_ONCE_MAX


def test_a_peer_with_many_unconfirmed_reports_is_cut_off() -> None:
    """Recovery stops asking a peer that reports too many entries which no other peer confirms.

    Unconfirmed reports wait in memory. A liar may have collected certificates of values that no node ever stored.
    """
    restart = Restart(2, fill=put(*range(1, 7)))
    cluster = restart.cluster
    restart.node = cluster.start(0, limits=NodeLimits(bytes_max=1 << 20))
    restart.recovery = Recovery(restart.node, cluster.now_us, first_id=0)
    pages = 0

    def hoarded(node: int, request: m.Request, reply: m.Reply) -> m.Reply:
        nonlocal pages
        if node != 6:
            return reply
        pages += 1
        entry = Draft(cluster.configuration).put(f"{pages:03}", bytes(50_000)).entry()
        return m.ReportReply(request.id, cluster.now_us, 0, [entry], pages < 100)

    restart.tamper = hoarded
    restart.run()
    assert pages < 10
    assert restart.value() == b"v"


def _small_node_beside(hoard: Callable[[Cluster], None], shards: int) -> Restart:
    """Restart a node with 1 MiB of memory. All its peers hold the key "k"."""
    restart = Restart(shards=shards, fill=both(put(1, 2, 3), hoard))
    restart.node = restart.cluster.start(0, limits=NodeLimits(bytes_max=1 << 20))
    restart.recovery = Recovery(restart.node, restart.cluster.now_us, first_id=0)
    return restart


@pytest.mark.parametrize("shards", [1, 3])
def test_a_needed_peer_with_values_that_the_others_evicted_does_not_stall_recovery(
    shards: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(m, "REPORT_ENTRIES_MAX", 2)
    kept = [put(3, key=f"{number}", value=bytes(25_000)) for number in range(36)]
    restart = _small_node_beside(both(*kept, raised(1, START_US), raised(2, START_US)), shards)
    restart.run()
    assert restart.recovery.finished
    assert (restart.value(), restart.value("0"), restart.recovery.abandoned_count) == (b"v", None, 0)


def test_a_needed_peer_may_exceed_its_share_in_only_one_shard_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "REPORT_ENTRIES_MAX", 1)
    restart = _small_node_beside(both(*(put(3, key=f"{number}", value=bytes(100_000)) for number in range(60))), 3)
    restart.run(5 * OP_TIME_US)
    pages = Counter(request.shard for peer, request in restart.asked if peer == 3)
    assert sorted(pages.values()) == [2, 2, 11]


def test_a_namespace_at_its_quota_does_not_end_the_recovery_of_the_others() -> None:
    restart = Restart(namespaces=(NamespaceInfo("test", quota_bytes=1 << 16), NamespaceInfo("other")))
    restart.cluster.down = {3}
    restart.run()
    client = restart.cluster.client()
    for number in range(4):
        finish(client, client.write(f"k{number}", bytes(30_000)))
        restart.cluster.advance(OP_TIME_US)
    assert restart.node.refused_counts[m.FULL]
    assert not restart.recovery.finished
