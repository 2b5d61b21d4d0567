"""The sequences that block an exact key with at most f faults, and what ends each (§17, "What can block a slot")."""

from collections.abc import Callable
from functools import partial

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found
from quorumcache.core.model import DELETE
from quorumcache.core.node.store.exact import instances
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from tests.core.node.upkeep.exact.test_obsolete_entries import A, B, C, Group, S, Z, calls_all_obsolete
from tests.support.exact import Hand, add, delete, lock_slot, put, recover, swap


def started() -> Group:
    """Return a group with an acknowledged key, in the same shard as the key that gets blocked."""
    group = Group()
    assert group.change(put(b"acknowledged"), "kept")
    group.live(3)
    return group


def restart_with_state(group: Group, index: int) -> None:
    """Reboot a node, and drop the notes that storage does not keep."""
    state = group.instances(index)
    for notes in (state.comparisons._confirmed, state._ends_us, state._unnoted):
        notes.clear()
    group.reboot(index)


def replace_node(group: Group, index: int) -> None:
    """Put a node into the state of one that joins: it is empty and silent, but has lost nothing."""
    group.wipe(index)
    group.instances(index).lost.clear()


def accept_loss(group: Group) -> None:
    """Do what the epoch does that accepts a loss. Each epoch begins its own recoveries."""
    for index in group.nodes:
        group.instances(index).accept_loss()
    for index in group.recoveries:
        group.recoveries[index] = ExactRecovery(group.nodes[index], group.now_us, first_id=1 << 41)


def assert_blocked(group: Group) -> None:
    group.live(120)
    assert not group.change(put(b"refused"))
    assert group.change(put(b"v"), "another")


def assert_continues(group: Group, value: bytes | None) -> None:
    """Check that the key soon has `value` and can be written, and that the acknowledged key has lasted."""
    group.live(40)
    assert group.change(add(b"next") if value is None else swap(value, b"next"))
    assert group.change(swap(b"acknowledged", b"next"), "kept")


def deletion_with_one_witness(*, restarts: bool = True) -> Group:
    """A misses a deletion. Z stops answering just before the others, which are half full, forget the tombstone."""
    group = started().half_full()
    assert group.change(put(b"deleted"))
    group.down = {A}
    assert group.change(delete())
    group.live(18)
    group.down = {A, Z}
    group.live(10)
    assert group.holders() == {A, Z}
    if restarts:
        restart_with_state(group, B)
    group.reboot(A)
    return group


def abandoned_write(group: Group, expires_at_us: int = 0) -> Hand:
    write = Hand(group.configuration, group.now_us, value=b"abandoned", expires_at_us=expires_at_us)
    assert [group.answer(index, write.lock()).code for index in (A, B, C)] == [m.OK] * 3
    return write


def stored_by_absent_node(*, is_passed: bool, ttl_us: int = 0) -> Group:
    """Only A stores an abandoned write, and goes down. If the write `is_passed`, the floor of Z rises over it."""
    group = started().half_full()
    group.answer(A, abandoned_write(group, ttl_us and group.now_us + ttl_us).commit())
    group.down = {A}
    group.live(1)
    if is_passed:
        assert group.change(put(b"brief", ttl_us=S), "other")
    group.live(45)
    return group


def granter_starts_empty(start: Callable[[Group, int], None]) -> Group:
    group = stored_by_absent_node(is_passed=True)
    start(group, B)
    group.reboot(A)
    return group


def late_commit(ended_count: int) -> Group:
    """The commit of an abandoned write reaches all nodes when `ended_count` of its three lapsed locks have ended."""
    group = started()
    write = abandoned_write(group)
    group.live(35)
    slow = (A, B, C)[ended_count:]
    for index in slow:
        group.machines[index].wake = lambda now_us: None  # type: ignore[method-assign]
    group.live(25)
    assert tuple(index for index in group.nodes if group.instances(index).get(lock_slot()).lapsed_us) == slow
    for index in group.nodes:
        group.answer(index, write.commit())
    for index in slow:
        del group.machines[index].wake
    return group


def second_write(*lockers: int, is_passed: bool = False, ttl_us: int = 0) -> Group:
    """While A is away with an abandoned write, the `lockers` lock a second one. Its client dies too."""
    group = stored_by_absent_node(is_passed=is_passed, ttl_us=ttl_us)
    write = Hand(group.configuration, group.now_us, value=b"second")
    assert all(group.answer(index, write.vote()).code == m.OK for index in (B, C, Z))
    assert all(group.answer(index, write.lock(nodes=(B, C, Z))).code == m.OK for index in lockers)
    group.reboot(A)
    return group


def witness_is_replaced() -> Group:
    replace_node(group := deletion_with_one_witness(), Z)
    return group


def held_back_by_replaced_party() -> Group:
    """All nodes have room. Z's own writer sends a commit that is too late for A, and Z is replaced before A asks."""
    replace_node(group := late_commit(1), Z)
    return group


@pytest.mark.parametrize("restarts", [True, False], ids=["restart", "too many ends"])
@pytest.mark.parametrize("start", [restart_with_state, Group.wipe])
def test_a_missed_deletion_blocks_its_key_until_the_faulty_node_answers(
    monkeypatch: pytest.MonkeyPatch, start: Callable[[Group, int], None], restarts: bool
) -> None:
    if not restarts:
        monkeypatch.setattr(instances, "ENDS_MAX", 0)
    assert_blocked(group := deletion_with_one_witness(restarts=restarts))
    start(group, Z)
    assert_continues(group, None)


def test_a_value_that_was_read_outlasts_a_liar_that_makes_its_slot_look_split() -> None:
    """A and C get the same answers as in a real split, so no rule may drop an entry because of these answers."""
    group = stored_by_absent_node(is_passed=True)
    group.reboot(A)
    group.down = {Z}
    assert isinstance(group.read(), Found)
    group.down = set()
    group.lies[B] = lambda request, reply: (
        None if isinstance(request, m.Vote | m.VoteAll) else calls_all_obsolete(request, reply)
    )
    assert_blocked(group)
    assert all(lock_slot() in group.instances(index).split for index in (A, C))
    del group.lies[B]
    assert_continues(group, b"abandoned")


@pytest.mark.parametrize(
    ("sequence", "value"),
    [
        pytest.param(witness_is_replaced, None, id="missed deletion, replaced node"),
        pytest.param(partial(granter_starts_empty, Group.wipe), b"abandoned", id="lost state"),
        pytest.param(partial(granter_starts_empty, replace_node), b"abandoned", id="replaced node"),
        pytest.param(held_back_by_replaced_party, b"abandoned", id="late commit, replaced node"),
        pytest.param(partial(late_commit, 2), None, id="late commit"),
        pytest.param(partial(second_write, B, C), None, id="second write"),
        pytest.param(partial(second_write, B, is_passed=True), None, id="second write and a floor"),
    ],
)
def test_an_accepted_loss_unblocks_the_key_and_keeps_acknowledged_values(
    sequence: Callable[[], Group], value: bytes | None
) -> None:
    assert_blocked(group := sequence())
    accept_loss(group)
    assert_continues(group, value)


@pytest.mark.parametrize(
    ("sequence", "value"),
    [
        (partial(late_commit, 1), b"abandoned"),
        (partial(late_commit, 3), None),
        (partial(second_write, B), b"abandoned"),
        (partial(second_write, B, C, Z), None),
    ],
)
def test_a_split_of_three_against_one_ends_by_itself(sequence: Callable[[], Group], value: bytes | None) -> None:
    assert_continues(sequence(), value)


def test_a_split_ends_when_its_entry_expires() -> None:
    assert_blocked(group := second_write(B, C, ttl_us=190 * S))
    assert_continues(group, None)


def restarted_with_full_disks(full: set[int], *, others_have_room: bool) -> Group:
    """The nodes in `full` lock a deletion, but cannot store it. All nodes restart before these have room again."""
    group = started()
    assert group.change(put(b"deleted"))
    group.live(1)
    old = group.nodes[A].slots.current[lock_slot()].header
    end = Hand(group.configuration, group.now_us, after=old, value=b"", kind=DELETE)
    for index, node in group.nodes.items():
        assert group.answer(index, end.lock()).code == m.OK
        node.slots.frozen = index in full
        assert group.answer(index, end.commit()).codes[0] == (m.COMMIT_FULL if index in full else m.OK)
        if not others_have_room:
            group.instances(index).note_nearly_full(group.now_us + 30 * S)
    group.live(60)
    for index, node in group.nodes.items():
        restart_with_state(group, index)
        node.slots.frozen = False
    return group


@pytest.mark.parametrize(("full", "others_have_room"), [({Z}, False), ({C, Z}, True)])
def test_peers_repair_a_node_that_forgot_an_end_without_room(full: set[int], others_have_room: bool) -> None:
    assert_continues(restarted_with_full_disks(full, others_have_room=others_have_room), None)


def test_an_accepted_loss_finishes_a_deletion_that_a_group_without_room_has_forgotten() -> None:
    assert_blocked(group := restarted_with_full_disks({C, Z}, others_have_room=False))
    accept_loss(group)
    assert_continues(group, None)


def test_a_commit_that_arrives_after_the_keys_deletion_is_forgotten_does_not_block_it() -> None:
    """A has neither the entry nor the tombstone, so all its peers agree with it. But it can still store the entry."""
    group = started()
    group.machines[A].wake = lambda now_us: None  # type: ignore[method-assign]
    write = abandoned_write(group)
    group.down = {A}
    assert [group.answer(index, write.commit()).codes[0] for index in (B, C, Z)] == [m.OK] * 3
    assert group.change(delete())
    group.down = set()
    group.live(18)
    group.down = {Z}
    group.live(10)
    assert group.answer(A, write.commit()).codes[0] == m.OK
    assert group.holders() == {A, Z}
    del group.machines[A].wake
    assert_continues(group, None)


@pytest.mark.parametrize("step", ["vote", "lock"])
def test_a_restart_with_a_doubtful_slot_keeps_the_later_ballots_of_other_slots(step: str) -> None:
    group = started()
    old = group.nodes[A].slots.current[lock_slot("kept")].header
    first, second = (Hand(group.configuration, group.now_us + at, key="kept", after=old) for at in (0, 1))
    assert group.answer(B, first.lock()).code == m.OK
    assert group.answer(A, getattr(second, step)()).code == m.OK
    state = group.instances(A)
    before = state.get(lock_slot("kept"))
    state.silent.add(0)  # Storage notes only that the shard has doubtful slots.
    recovery = ExactRecovery(group.nodes[A], group.now_us - 60 * S, first_id=1)
    assert recover(group, recovery)
    after = state.get(lock_slot("kept"))
    assert after.promised == before.promised
    assert after.locked.header == (second if step == "lock" else first).header
