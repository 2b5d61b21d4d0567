"""An abandoned lock blocks its key only until it is overdue (§17, "Overdue entries and locks")."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Decided, Found, Unchanged
from quorumcache.core.model import stamp_time
from tests.core.node.upkeep.exact.test_blocked_slots import abandoned_write, started
from tests.core.node.upkeep.exact.test_obsolete_entries import A, B, C, Group, S, Z
from tests.support.cluster import Client, key_of, slot
from tests.support.exact import GAP_US, LIFE_US, LOCKS, VOTES, Hand, add, ask, delete, lock_slot, plus, put


def vote_code(group: Group, index: int, time_us: int, after: bytes = b"") -> int:
    """Return a node's answer to a new header of `time_us`, in a ballot of the present."""
    rival = Hand(group.configuration, time_us, after=after, value=b"rival")
    return group.answer(index, rival.vote(rival.ballot(max(time_us, group.now_us)))).code


def held_requests(group: Group, client: Client, kinds: tuple[type, ...]) -> dict[int, m.Request]:
    """Run `client` until it sends requests of `kinds`, and return these by node instead of delivering them."""
    for _ in range(3000):
        sent = client.take()
        if held := {index: request for index, request in sent if isinstance(request, kinds)}:
            return held
        for index, request in sent:
            client.deliver(index, request)
        if not sent:
            group.now_us += 1000
            client.core.wake(group.now_us)
    return {}


def locked_at_one_node(*, replaces_tombstone: bool = False) -> Group:
    """Only A has locked a write, 14 s ago. The floors of the others have passed it."""
    group, after = started(), b""
    assert group.change(put(b"brief", ttl_us=S), "other")
    if replaces_tombstone:
        assert group.change(put(b"deleted"))
        assert group.change(delete())
        after = group.nodes[A].slots.current[lock_slot()].header
    group.live(14)
    write = Hand(group.configuration, group.now_us, after=after, value=b"abandoned")
    assert group.answer(A, write.lock()).code == m.OK
    group.live(14)
    assert all(group.nodes[index].slots.shards[0].floor_us > stamp_time(write.stamp) for index in (B, C))
    return group


@pytest.mark.parametrize("replaces_tombstone", [False, True])
def test_retries_do_not_prolong_an_abandoned_lock(replaces_tombstone: bool) -> None:
    group = locked_at_one_node(replaces_tombstone=replaces_tombstone)
    group.down = {Z}
    calls = []
    for _ in range(8):
        calls.append((client := group.client(), ask(client, put(b"next"))))
        group.advance(S)
        group.now_us -= S
        group.live(1)
    assert any(isinstance(client.outcomes.get(token), Decided) for client, token in calls)
    assert group.read().salted[16:] == b"next"


@pytest.mark.parametrize("replaces_tombstone", [False, True])
def test_a_lock_binds_until_its_node_has_caught_up(monkeypatch: pytest.MonkeyPatch, replaces_tombstone: bool) -> None:
    group = locked_at_one_node(replaces_tombstone=replaces_tombstone)
    monkeypatch.setattr(group.instances(A), "agreed_us", lambda shard: 0)
    assert group.change(put(b"brief", ttl_us=S), "other")
    group.live(60)
    assert group.instances(A).get(lock_slot()).locked is not None
    group.down = {Z}
    assert not group.change(add(b"refused"))
    monkeypatch.undo()
    assert group.change(add(b"next"))


@pytest.mark.parametrize(
    ("age_us", "distance_us", "code"),
    [
        (GAP_US + LIFE_US + 1, GAP_US + 1, m.OK),
        (GAP_US + LIFE_US, GAP_US + 1, m.LOCKED),
        (GAP_US + LIFE_US + 1, GAP_US, m.LOCKED),
        (60 * S, S, m.LOCKED),
    ],
)
def test_only_an_old_lock_yields_and_only_to_a_far_later_header(age_us: int, distance_us: int, code: int) -> None:
    group = started()
    locked_us = stamp_time(abandoned_write(group).stamp)
    group.live(14)
    group.instances(A).isolation.lacks_room(locked_us + age_us)  # The jump of the clock must not count as an isolation.
    group.now_us = locked_us + age_us
    assert vote_code(group, A, locked_us + distance_us) == code


def test_only_peers_see_a_tombstone_whose_successor_has_an_overdue_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    group = locked_at_one_node(replaces_tombstone=True)
    monkeypatch.setattr(group.instances(A), "may_forget", lambda slot, now_us: False)  # As beside a live vote.

    def is_shown_to(name: str) -> bool:
        request = m.ReadFull(1, group.configuration.digest, [lock_slot()])
        return group.nodes[A].handle(request, group.now_us, key_of(name).public).answers[0].entry is not None

    assert is_shown_to("w1")
    group.live(6)
    assert not is_shown_to("w1")
    assert is_shown_to("node 1")


def test_an_old_lock_beside_a_value_is_finished() -> None:
    group = started()
    assert group.change(put(b"1"))
    group.live(1)
    old = group.nodes[A].slots.current[lock_slot()].header
    write = Hand(group.configuration, group.now_us, after=old, value=b"2")
    assert [group.answer(index, write.lock()).code for index in (A, B, C)] == [m.OK] * 3
    group.live(60)
    assert vote_code(group, A, group.now_us, old) == m.LOCKED
    assert vote_code(group, A, group.now_us) == m.STALE
    assert group.change(plus())
    assert group.read().salted[16:] == b"3"


def test_a_replayed_lock_brings_back_no_deleted_value() -> None:
    group = started()
    write = abandoned_write(group)
    assert [group.answer(index, write.commit()).codes[0] for index in group.nodes] == [m.OK] * 4
    assert group.change(delete())
    for _ in range(40):
        group.live(1)
        replay = write.vote(write.ballot(group.now_us), write.stamp)
        assert m.OK not in [group.answer(index, replay).code for index in group.nodes]
    assert not group.holders()


@pytest.mark.parametrize(("has_power_cut", "slow_s"), [(True, 0), (True, 30), (False, 30)])
def test_an_interrupted_commit_splits_no_key_while_nodes_catch_up(has_power_cut: bool, slow_s: int) -> None:
    """Only A has stored the entry. Z gets it between the votes and the locks of the next client."""
    group = started()
    write = abandoned_write(group)
    group.answer(A, write.commit())
    group.now_us += 60 * S * has_power_cut
    for index in group.nodes:
        if has_power_cut:
            group.reboot(index)
        group.lies[index] = lambda request, reply: None if isinstance(request, m.ShardSums) else reply
    group.live(slow_s)
    client = group.client("w2")
    ask(client, put(b"next"))
    group.down = {A}
    locks = held_requests(group, client, LOCKS)
    group.down = set()
    group.answer(Z, write.commit())
    for index, request in locks.items():
        client.deliver(index, request)
    group.lies.clear()
    group.advance(6 * S)
    group.live(40)
    assert group.change(put(b"later"))


def test_no_lock_is_overdue_just_after_a_start() -> None:
    group = locked_at_one_node()
    group.down = {Z}
    group.reboot(A)
    codes = []
    for _ in range(21):
        group.live(1)
        retry = Hand(group.configuration, group.now_us, value=b"rival")
        codes.append(group.answer(A, retry.vote()).code)
    assert codes == [m.LOCKED] * 18 + [m.OK] * 3


def test_nobody_finishes_a_creation_that_its_client_has_replaced() -> None:
    """The floors of three nodes pass the first header, so its client makes another. A rival finds the first at A."""
    group = started()
    first, rival = group.client("w1"), group.client("w2")
    ask(first, plus())
    ask(first, put(b"v"), "second key of the batch")
    locks = held_requests(group, first, LOCKS)
    group.answer(A, locks[A])
    group.now_us += 10_000
    assert group.writer.set("plain", b"v")
    group.now_us += 2_100_000
    for node in group.nodes.values():
        node.slots.drop(slot("plain"), evicted=True)
    token = ask(rival, plus())
    votes = held_requests(group, rival, VOTES)
    group.answer(Z, votes[Z])
    for index in (A, B, C):
        rival.deliver(index, votes[index])
    for index in (B, C, Z):
        first.deliver(index, locks[index])
    for index, request in first.take():
        if index != A:
            first.deliver(index, request)
    group.clients.remove(first)
    group.lies[Z] = lambda request, reply: None
    group.advance(S)
    group.lies.clear()
    group.clients.append(first)
    group.advance(6 * S)
    assert not isinstance(rival.outcomes[token], Unchanged)
    assert isinstance(found := group.read(), Found)
    assert int(found.salted[16:]) <= 2
