"""A node loses an exact entry whose deletion it missed, and gets one that it missed (§17, obsolete entries)."""

import itertools
from typing import Self

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Changer
from quorumcache.core.client.outcome import Decided, Found, Missed, Outcome
from quorumcache.core.config import Configuration
from quorumcache.core.model import DELETE, TIME_US_MAX
from quorumcache.core.node.handlers.exact import room as exact_room
from quorumcache.core.node.store.exact.comparisons import ShardComparison
from quorumcache.core.node.store.exact.instances import SPLIT_SLOTS_MAX, Instances
from quorumcache.core.node.store.records import Instance
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from tests.support.cluster import Cluster
from tests.support.exact import Hand, add, ask, delete, exact_configuration, lock_slot, put, recover, restart

S = 1_000_000
A, B, C, Z = range(4)


class Group(Cluster):
    """One group whose nodes tick, recover and compare their shards while `live` runs."""

    def __init__(self, f: int = 1, configuration: Configuration | None = None) -> None:
        super().__init__(configuration=configuration or exact_configuration(f))
        self.writer = self.client()
        self.machines = {index: self._machine(index) for index in self.nodes}
        self.recoveries: dict[int, ExactRecovery] = {}
        #: These nodes get no entries from their peers.
        self.starved: set[int] = set()

    def _machine(self, index: int) -> AntiEntropy:
        return AntiEntropy(self.nodes[index], first_id=index << 40, now_us=self.now_us, patience_us=2 * S)

    def half_full(self) -> Self:
        """Let other exact keys take a little more than half of each node's memory, and return the group."""
        for node in self.nodes.values():
            node.slots.memory.charge_exact(lock_slot(), node.slots.memory.bytes_max * 3 // 5)
        return self

    def live(self, seconds: int) -> None:
        for _ in range(2 * seconds):
            self.now_us += S // 2
            for index in self.nodes.keys() - self.down:
                self.nodes[index].tick(self.now_us)
                if index in self.recoveries:
                    recover(self, self.recoveries[index], 3)
                self._compare(index)
                self.ask_questions(index, (m.ReadFullReply,) if index in self.starved else ())

    def _compare(self, index: int) -> None:
        machine = self.machines[index]
        machine.wake(self.now_us)
        while machine.outbox:
            (peer,), request = machine.outbox.pop(0)
            reply = self.answer(peer, request)
            if reply is not None and not (index in self.starved and isinstance(reply, m.ReadFullReply)):
                machine.receive(peer, reply, self.now_us)

    def reboot(self, index: int) -> None:
        self.down.discard(index)
        self.nodes[index].slots.resume(self.now_us)
        self.machines[index] = self._machine(index)

    def wipe(self, index: int) -> None:
        self.down.discard(index)
        self.recoveries[index] = restart(self, index)
        self.nodes[index].incarnation = self.now_us.to_bytes(16, "big")
        self.machines[index] = self._machine(index)

    def change(self, change: Changer, key: str | bytes = "k") -> bool:
        token = ask(self.writer, change, key)
        for _ in range(12):
            self.writer.run()
            if token in self.writer.outcomes:
                break
            self.advance(S // 2)
        return isinstance(self.writer.outcomes[token], Decided)

    def read(self) -> Outcome:
        reader, token = self.client(), object()
        reader.core.read(lock_slot(), token)
        while token not in reader.outcomes:
            reader.run()
            self.advance(S // 2)
        return reader.outcomes[token]

    def holders(self, key: str = "k") -> set[int]:
        return {index for index, node in self.nodes.items() if lock_slot(key) in node.slots.current}

    def instances(self, index: int) -> Instances:
        instances = self.nodes[index].slots.instances
        assert instances is not None
        return instances

    def fence(self, index: int, key: str = "k") -> m.SlotFence:
        reply = self.nodes[index].handle(m.Fences(1, self.configuration.digest, [], [lock_slot(key)]), self.now_us)
        assert isinstance(reply, m.FencesReply)
        return reply.slots[0]

    def raise_floors(self) -> None:
        """Let all running nodes forget a deleted key without catching up, as full nodes do."""
        for index in self.nodes:
            self.instances(index).note_nearly_full(self.now_us + 10 * S)
        assert self.change(put(b"v"), "other")
        assert self.change(delete(), "other")
        self.live(45)


def calls_all_obsolete(request: m.Request, reply: m.Reply) -> m.Reply:
    """Deny having anything, and claim to know that everything is obsolete."""
    if isinstance(reply, m.FencesReply):
        slots = [m.SlotFence(b"", TIME_US_MAX, TIME_US_MAX) for _ in reply.slots]
        return replace(reply, shards=[TIME_US_MAX for _ in reply.shards], slots=slots)
    if isinstance(reply, m.ShardSumsReply):
        return replace(reply, sums=bytes(len(reply.sums)))
    if isinstance(reply, m.ShardListReply | m.ExactReportReply):
        return replace(reply, items=[], more=False)
    return reply


def missed_deletion(away: set[int], change: Changer | None = None, f: int = 1) -> Group:
    """Return a group in which the nodes `away` are still down, and hold an entry that the others have forgotten."""
    group = Group(f).half_full()
    assert group.change(put(b"old"))
    group.live(2)
    group.down = set(away)
    assert group.change(change or delete())
    group.live(60)
    assert group.holders() == away
    return group


def missed_write() -> Group:
    """Return a group in which C lacks a live entry, and has a floor above it."""
    group = Group()
    group.down, group.starved = {C}, {C}
    assert group.change(put(b"live"))
    group.down = set()
    group.raise_floors()
    assert group.holders() == {A, B, Z}
    assert group.fence(C).fence_us > group.nodes[A].slots.current[lock_slot()].time_us
    return group


@pytest.mark.parametrize("change", [delete(), put(b"brief", ttl_us=S)], ids=["deleted", "expired"])
def test_an_entry_leaves_a_node_that_missed_its_end(change: Changer) -> None:
    group = missed_deletion({A}, change)
    group.reboot(A)
    group.live(8)
    assert not group.holders()
    group.down = {Z}
    assert group.change(add(b"new"))


@pytest.mark.parametrize("f", [1, 2])
def test_the_entry_leaves_although_f_other_nodes_fail_as_its_holders_return(f: int) -> None:
    away = set(range(f))
    group = missed_deletion(away, f=f)
    group.down = set(range(f, 2 * f))
    for index in away:
        group.reboot(index)
    group.live(30)
    assert not group.holders()
    assert group.change(add(b"new"))


def test_q_fences_suffice_if_the_peers_have_lost_their_comparisons() -> None:
    group = missed_deletion({A})
    for index in (B, C, Z):
        group.instances(index).comparisons._confirmed.clear()
        group.instances(index)._ends_us.clear()
        group.machines[index].wake = lambda now_us: None  # type: ignore[method-assign]
    assert not group.fence(B).obsolete_us
    group.reboot(A)
    group.live(8)
    assert not group.holders()


def test_the_entry_leaves_although_another_node_lost_its_disk_meanwhile() -> None:
    group = missed_deletion({A})
    group.wipe(Z)
    group.reboot(A)
    group.live(40)
    assert not group.holders()
    assert not group.instances(Z).unsure
    group.down = {B}
    assert group.change(add(b"new"))


@pytest.mark.parametrize("what", ["entry", "lock"])
def test_a_replay_to_a_recovering_node_does_not_block_the_slot(what: str) -> None:
    group = Group()
    old = Hand(group.configuration, group.now_us)
    for index in group.nodes:
        group.answer(index, old.commit())
    group.live(1)
    assert group.change(delete())
    group.live(40)
    lock = m.Locked(old.header, old.salted, old.signature, old.stamp, old.lock().votes)
    item = m.ExactHeld(old.entry(), None) if what == "entry" else m.ExactHeld(None, lock)

    def replay(request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(reply, m.ExactReportReply):
            return replace(reply, items=[item])
        return None if isinstance(request, m.Fences | m.Vote | m.VoteAll) else reply

    group.lies[Z] = replay
    group.wipe(A)
    group.live(22)
    assert group.instances(A).doubtful == {lock_slot()}
    group.live(20)
    assert not group.instances(A).unsure
    assert not group.holders()
    assert not group.instances(A).ruled_out
    assert group.change(add(b"new"))


def test_an_accepted_loss_does_not_bring_back_an_entry_that_intact_nodes_refuse() -> None:
    group = missed_deletion({A})
    for index in (B, C):
        group.instances(index).comparisons._confirmed.clear()
        group.instances(index)._ends_us.clear()
    group.wipe(Z)
    group.instances(Z).lost.clear()  # As at a node that has joined.
    group.reboot(A)
    group.live(60)
    assert group.instances(Z).doubtful == {lock_slot()}, "nobody can prove that the entry is obsolete"
    group.instances(Z).accept_loss()
    group.live(30)
    assert not group.holders()
    assert group.change(add(b"new"))


def test_a_liar_and_a_node_that_missed_a_live_entry_cannot_remove_it() -> None:
    group = missed_write()
    group.lies[Z] = calls_all_obsolete
    group.live(60)
    assert group.holders() == {A, B, Z}


@pytest.mark.parametrize("wait_s", range(7))
def test_a_comparison_with_a_recovering_holder_does_not_help_them(wait_s: int) -> None:
    """The holder loses its state at any point of a cycle of rounds, also between its fence and its list of keys."""
    group = missed_write()
    group.lies[Z], group.starved = calls_all_obsolete, set()
    group.live(12 + wait_s)
    group.wipe(A)
    group.instances(A).lost.clear()  # Only the comparisons are tested. Its own fence assumes that no peer lies.
    group.live(90)
    assert B in group.holders()
    assert group.instances(A).doubtful == {lock_slot()}


def test_a_comparison_does_not_cover_the_successor_of_an_entry_that_expires_afterwards() -> None:
    group = Group()
    assert group.change(put(b"first", ttl_us=80 * S))
    group.live(1)
    group.down = {C}
    group.machines[C]._store = lambda entry, slot, now_us: None  # type: ignore[method-assign]
    assert group.change(put(b"live"))
    group.down = set()
    group.raise_floors()
    group.live(20)
    group.machines[C].wake = lambda now_us: None  # type: ignore[method-assign]
    group.instances(C).isolation.lacks_room(group.now_us + 60 * S)
    group.live(60)
    assert group.holders() == {A, B, Z}
    live_us = group.nodes[A].slots.current[lock_slot()].time_us
    assert group.fence(C).obsolete_us < live_us < group.fence(C, "never written").obsolete_us


def test_a_fence_stays_below_a_header_that_the_node_would_still_store() -> None:
    """A lock lets its header pass the floor at any age, and a vote only while the header is recent."""
    group = Group()
    locked, voted = (Hand(group.configuration, group.now_us, key=key) for key in ("k", "voted"))
    group.now_us += 30 * S
    group.answer(A, locked.lock(locked.ballot(group.now_us)))
    group.answer(A, voted.vote(voted.ballot(group.now_us)))
    slots = group.nodes[A].slots
    slots.floors.raise_exact(slots.shards[0], group.now_us - 5 * S)
    below_us = group.now_us - 30 * S - 1
    assert group.fence(A).fence_us == below_us < group.fence(A, "voted").fence_us
    assert group.answer(A, m.Fences(1, group.configuration.digest, [0], [])).shards == [below_us]
    assert group.answer(A, voted.commit()).codes == bytes([m.EVICTED])
    assert group.answer(A, locked.commit()).codes == bytes([m.OK])


def test_a_node_takes_a_live_entry_below_its_floor_if_q_peers_hold_it() -> None:
    group = missed_write()
    group.starved = set()
    group.live(15)
    assert group.holders() == {A, B, C, Z}
    group.down = {A}
    assert group.change(put(b"next"))


def test_a_node_that_confirms_a_deletion_while_it_asks_does_not_take_the_deleted_entry() -> None:
    group = missed_write()
    live = group.nodes[A].slots.current[lock_slot()]
    deletion = Hand(group.configuration, live.time_us + 1, after=live.header, value=b"", kind=DELETE)

    def confirm_first(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.ReadFull):
            assert group.nodes[C].handle(deletion.commit(), group.now_us).codes == bytes([m.EVICTED])
        return reply

    group.lies = dict.fromkeys((A, B, Z), confirm_first)
    group.starved = set()
    group.live(15)
    assert C not in group.holders()


def test_a_rebooted_node_fetches_what_it_missed_before_it_raises_its_floor() -> None:
    group = Group().half_full()
    assert group.change(put(b"brief", ttl_us=30 * S), "other")
    group.live(1)
    group.down = {A}
    assert group.change(put(b"live"))
    group.live(60)
    group.down = {Z}
    group.reboot(A)
    group.live(25)
    assert group.holders() == {A, B, C, Z}
    assert not group.holders("other")


def test_an_obsolete_entry_does_not_raise_the_floor_before_the_missed_entries_have_arrived() -> None:
    group = Group().half_full()
    assert group.change(put(b"old"), "gone")
    group.live(2)
    group.down = {A}
    assert group.change(delete(), "gone")
    assert group.change(put(b"live"))
    group.live(60)
    group.down, group.starved = {Z}, {A}
    group.reboot(A)
    group.live(12)
    group.starved = set()
    group.live(30)
    assert not group.holders("gone")
    assert group.change(put(b"next"))


def test_a_peer_that_lists_invented_keys_does_not_keep_a_slot_doubtful() -> None:
    group = missed_deletion({A})
    group.wipe(Z)
    group.instances(Z).doubtful.add(lock_slot())
    suspects = group.nodes[Z].suspects
    invented = (lock_slot(f"{number:01000}") for number in itertools.count())
    assert sum(1 for _ in itertools.takewhile(lambda slot: suspects.add("dispute", slot, A), invented)) > 1000
    group.live(15)
    assert group.instances(Z).ruled_out[lock_slot()][0] > group.nodes[A].slots.current[lock_slot()].time_us


def test_an_isolated_node_keeps_its_lock_and_gets_the_entry_later() -> None:
    """A commit has reached two nodes when the network splits in halves. No half may forget the header."""
    group = Group()
    group.live(3)
    half_done = Hand(group.configuration, group.now_us)
    for index in group.nodes:
        group.answer(index, half_done.lock())
    for index in (A, B):
        group.answer(index, half_done.commit())
    group.down = {A, B}
    group.live(60)
    group.down = set()
    group.live(6)
    assert group.holders() == {A, B, C, Z}


def stored_by_two(monkeypatch: pytest.MonkeyPatch, full: set[int]) -> Group:
    """Return a group in which A and B have stored an entry, while the nodes in `full` have no room for it."""
    group = Group()
    monkeypatch.setattr(exact_room, "may_store", lambda slots, *_: all(slots is not group.nodes[x].slots for x in full))
    write = Hand(group.configuration, group.now_us)
    for index in (A, B, C):
        assert group.answer(index, write.lock()).code == m.OK
    assert [group.answer(index, write.commit()).codes[0] for index in (A, B, C)] == [m.OK, m.OK, m.COMMIT_FULL]
    group.nodes[Z].slots.floors.raise_exact(group.nodes[Z].slots.shards[0], group.now_us)
    group.live(45)
    return group


def test_an_entry_that_found_room_at_two_nodes_reaches_the_others_once_they_have_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    group = stored_by_two(monkeypatch, full := {C, Z})
    assert group.holders() == {A, B}
    full.clear()
    group.live(20)
    assert group.holders() == {A, B, C, Z}
    assert group.change(delete())


@pytest.mark.parametrize("expires", [False, True])
def test_an_entry_goes_if_two_nodes_had_no_room_for_its_end(monkeypatch: pytest.MonkeyPatch, expires: bool) -> None:
    group = Group().half_full()
    old = Hand(group.configuration, group.now_us)
    assert [group.answer(index, old.commit()).codes[0] for index in group.nodes] == [m.OK] * 4
    full = [group.nodes[index].slots for index in (C, Z)]
    monkeypatch.setattr(exact_room, "may_store", lambda slots, *_: all(slots is not each for each in full))
    ending = {"expires_at_us": group.now_us + 40 * S} if expires else {"value": b"", "kind": DELETE}
    end = Hand(group.configuration, group.now_us + 1, after=old.header, **ending)
    assert [group.answer(index, end.lock()).code for index in (A, B, C)] == [m.OK] * 3
    assert [group.answer(index, end.commit()).codes[0] for index in (A, B, C)] == [m.OK, m.OK, m.COMMIT_FULL]
    group.live(38 if expires else 15)
    assert group.holders() == {A, B, C, Z}
    group.live(40)
    assert group.holders() == set()


def deletion_without_room(group: Group) -> None:
    """Let all nodes lock a deletion. Only A and B get its commit, while their disks are full."""
    old = Hand(group.configuration, group.now_us)
    end = Hand(group.configuration, group.now_us + 1, after=old.header, value=b"", kind=DELETE)
    for index in group.nodes:
        group.answer(index, old.commit())
        assert group.answer(index, end.lock()).code == m.OK
    for index in (A, B):
        before, group.nodes[index].slots.frozen = group.instances(index).items(), True
        assert group.answer(index, end.commit()).codes[0] == m.COMMIT_FULL
        assert group.instances(index).items() == before
        group.nodes[index].slots.frozen = False


def test_nodes_that_had_no_room_for_a_deletion_vouch_for_it() -> None:
    deletion_without_room(group := Group())
    group.live(25)
    for index in (A, B):
        group.nodes[index].suspects.add("dispute", lock_slot(), C)  # As when other keys of the shard differ.
    group.live(35)
    assert not group.holders()


def test_an_end_without_room_is_stored_with_its_lock() -> None:
    deletion_without_room(group := Group())
    group.live(1)
    stored = msgpack.encode(group.instances(A).get(lock_slot()))
    restarted = Group().instances(A)
    restarted.put_back(lock_slot(), msgpack.decode(stored, type=Instance))
    assert restarted.ended_us(lock_slot(), TIME_US_MAX) >= group.nodes[A].slots.current[lock_slot()].time_us


def test_an_isolated_node_forgets_all_the_same_when_it_needs_room() -> None:
    group = Group()
    assert group.change(put(b"v"))
    assert group.change(delete())
    group.down = {B, C, Z}
    group.live(40)
    assert A in group.holders()
    group.instances(A).isolation.lacks_room(group.now_us)
    group.live(6)
    assert A not in group.holders()


def test_a_comparison_with_too_many_exceptions_lowers_its_fence() -> None:
    comparison = ShardComparison(100, exceptions_max=2)
    for slot, time_us in ((b"a", 10), (b"b", 0), (b"young", 100), (b"c", 50)):
        comparison.limit(slot, time_us)
    assert [comparison.fence_in(slot) for slot in (b"a", b"b", b"c", b"d")] == [10, 0, 50, 50]


@pytest.mark.parametrize("step", ["lock", "vote"])
def test_a_node_that_confirmed_a_deletion_does_not_store_the_deleted_entry(step: str) -> None:
    group = Group()
    old = Hand(group.configuration, group.now_us)
    deletion = Hand(group.configuration, group.now_us + 1, after=old.header, value=b"", kind=DELETE)
    assert group.answer(C, getattr(old, step)()).code == m.OK
    slots = group.nodes[C].slots
    slots.floors.raise_exact(slots.shards[0], group.now_us + S)
    assert group.answer(C, deletion.commit()).codes[0] in (m.OK, m.EVICTED)
    group.answer(C, old.commit())
    assert slots.digest_at(lock_slot()) != old.digest


@pytest.mark.parametrize("step", ["lock", "commit"])
def test_a_node_does_not_confirm_a_forgotten_entry_after_the_slot_has_started_over(step: str) -> None:
    """Otherwise a reader would report the first entry, although the second one's `add` succeeds."""
    group = Group()
    first = Hand(group.configuration, group.now_us, value=b"first")
    group.now_us += 45 * S
    group.answer(C, getattr(Hand(group.configuration, group.now_us, value=b"second"), step)())
    assert group.answer(C, first.commit()).codes == bytes([m.EVICTED])


def test_a_comparison_covers_nothing_above_the_nodes_own_fence_at_that_time() -> None:
    group = Group()
    for index in (A, B, Z):
        slots = group.nodes[index].slots
        slots.floors.raise_exact(slots.shards[0], group.now_us)
    group.live(40)
    slots = group.nodes[C].slots
    slots.floors.raise_exact(slots.shards[0], group.now_us - 30 * S)
    assert group.fence(C).fence_us
    assert group.fence(C).obsolete_us <= 1


def test_a_full_node_keeps_its_lock_while_it_is_cut_off() -> None:
    group = Group()
    group.live(3)
    half_done = Hand(group.configuration, group.now_us)
    for index in group.nodes:
        group.answer(index, half_done.lock())
        group.instances(index).isolation.lacks_room(group.now_us + 60 * S)
    for index in (A, B):
        group.answer(index, half_done.commit())
    group.down = {A, B}
    group.live(60)
    group.down = set()
    group.live(6)
    assert group.holders() == {A, B, C, Z}


def test_an_obsolete_entry_leaves_although_all_peers_doubt_another_slot_of_its_shard() -> None:
    group = missed_deletion({A})
    for index in (B, C, Z):
        group.instances(index).doubtful.add(lock_slot("another"))
    group.reboot(A)
    group.live(30)
    assert not group.holders()


def split() -> Group:
    """Return a group in which only A and Z have an entry, and the others have forgotten its lock."""
    group = Group()
    assert group.change(put(b"half"))
    for index in (B, C):
        group.nodes[index].slots.drop(lock_slot())
    group.live(60)
    assert group.holders() == {A, Z}
    assert not group.change(put(b"next"))
    return group


def test_an_accepted_loss_unblocks_an_entry_that_half_of_the_nodes_refuse() -> None:
    group = split()
    for index in group.nodes:
        group.instances(index).accept_loss()
    group.live(30)
    assert not group.holders()
    group.down = {A}
    assert group.change(add(b"next"))


def test_an_accepted_loss_does_not_cover_an_entry_that_is_refused_only_later() -> None:
    group = missed_write()
    for index in group.nodes:
        group.instances(index).accept_loss()
    group.lies[Z] = calls_all_obsolete
    group.live(60)
    assert lock_slot() in group.instances(A).split
    assert group.holders() >= {A, B}


def test_a_node_remembers_only_the_latest_split_slots() -> None:
    instances = Group().instances(A)
    for number in (*range(SPLIT_SLOTS_MAX), 0, SPLIT_SLOTS_MAX):
        instances.note_split(b"%d" % number, b"digest")
    assert (len(instances.split), b"0" in instances.split, b"1" in instances.split) == (SPLIT_SLOTS_MAX, True, False)


def denies_entries(request: m.Request, reply: m.Reply) -> m.Reply:
    if isinstance(reply, m.ReadFullReply):
        return replace(reply, answers=[m.FullAnswer(None, 0) for _ in reply.answers])
    if isinstance(reply, m.ReadReply):
        return replace(reply, digests=bytes(len(reply.digests)), values=[b""] * len(reply.values))
    return reply


@pytest.mark.parametrize("wait_s", [0, 60], ids=["silent", "doubtful"])
def test_a_node_that_lost_an_entry_does_not_vouch_for_its_miss(wait_s: int) -> None:
    """§17, start rule 7: B has lost the entry, C has missed it, Z denies it, and A is slow."""
    group = missed_write()
    group.wipe(B)
    group.live(wait_s)
    assert group.instances(B).is_silent(lock_slot())
    group.lies[Z], group.down = denies_entries, {A}
    assert group.read() == Missed(2)


def test_a_miss_is_certain_at_once_if_all_nodes_have_started_empty() -> None:
    group = Group()
    assert group.change(put(b"lost"))
    for index in group.nodes:
        group.wipe(index)
    assert group.read() == Missed(4)


def test_one_silent_node_changes_no_read() -> None:
    group = Group()
    group.wipe(B)
    assert group.read() == Missed(3)
    assert group.change(put(b"v"))
    assert isinstance(group.read(), Found)


def test_an_exact_recovery_gives_slow_reports_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "REPORT_ENTRIES_MAX", 1)
    group = Group()
    assert all(group.change(put(b"v"), f"k{number}") for number in range(8))
    recovery = restart(group, Z)
    for _ in range(30):
        group.now_us += 3 * S
        recovery.wake(group.now_us)
        sent, recovery.outbox = recovery.outbox, []
        for (peer,), request in sent:
            recovery.receive(peer, group.answer(peer, request), group.now_us)
    assert len(group.nodes[Z].slots.current) == 8


@pytest.mark.parametrize("is_below_floor", [False, True])
def test_a_node_is_not_ready_while_it_has_no_room_for_a_missed_entry(is_below_floor: bool) -> None:
    group = Group()
    group.down = {A}
    assert group.change(put(b"missed"))
    slots = group.nodes[A].slots
    slots.memory.charge_exact(lock_slot(), slots.memory.bytes_max)
    group.live(10)
    if is_below_floor:
        slots.floors.raise_exact(slots.shard(lock_slot()), group.now_us)
    group.reboot(A)
    group.live(60)
    assert A not in group.holders()
    assert slots.is_evicting
    assert group.machines[A].used.is_learning(group.now_us)
    slots.memory.charge_exact(lock_slot(), -slots.memory.bytes_max)
    group.live(60)
    assert A in group.holders()
    assert not group.machines[A].lagging_count
    assert not group.machines[A].used.is_learning(group.now_us)


@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_node_gets_ready_although_an_entry_never_finds_room(has_restarted: bool) -> None:
    group = Group()
    memory = group.nodes[A].slots.memory
    memory.charge_exact(lock_slot(), memory.bytes_max)
    assert group.change(put(b"too much"))
    if has_restarted:
        group.reboot(A)
    group.live(170 if has_restarted else 20)
    assert A not in group.holders()
    assert not group.machines[A].lagging_count
    assert not group.machines[A].used.is_learning(group.now_us)


def test_a_tombstone_that_the_peers_have_forgotten_does_not_make_a_node_full() -> None:
    group = Group()
    assert group.change(put(b"v"))
    assert group.change(delete())
    group.live(15)
    group.down = {A}
    group.raise_floors()
    group.reboot(A)
    assert group.holders() == {A}
    group.live(30)
    assert not group.holders()
    assert not group.nodes[A].slots.is_evicting
