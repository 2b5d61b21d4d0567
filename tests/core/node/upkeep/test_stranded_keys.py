"""A failed creation or deletion destroys no acknowledged field (§6, commit 6 to 8; §8, rules 11 and 12)."""

from collections.abc import Callable
from copy import deepcopy
from itertools import product

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Failed, Missed, Written
from quorumcache.core.model import PUT
from quorumcache.core.node.store.records import Shard
from quorumcache.core.node.upkeep import entry_verdicts
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.core.node.upkeep.recovery import Recovery
from tests.support.cluster import Client, slot
from tests.support.fields import base_slot, delete_key, expire_key, put, read, slot_at, value_of
from tests.support.group import Group
from tests.support.steps import S, finish

A, B, C, Z = range(4)
KEY, ACKNOWLEDGED = base_slot("set"), slot_at("set", b"acknowledged")


def _abandoned(group: Group, member: bytes) -> m.Commit:
    client = group.client(f"w{len(group.clients) + 1}")
    put(client, "set", member)
    return _last_commit(group, client)


def _last_commit(group: Group, client: Client) -> m.Commit:
    """Return the commit of a client that dies before it can send it."""
    has_prepared = False  # An earlier commit is the write-back of a read.
    for _ in range(200):
        for node, request in client.take():
            has_prepared |= isinstance(request, m.Prepare)
            if has_prepared and isinstance(request, m.Commit):
                group.clients[group.clients.index(client)] = Client(group, None, 99)
                return request
            client.deliver(node, request)
        group.now_us += 10_000
        client.core.wake(group.now_us)
    raise AssertionError("the client got no certificate")


def _acknowledge(group: Group, more: int = 0) -> None:
    for member in (b"acknowledged", *(b"%d" % number for number in range(more))):
        token = put(group.writer, "set", member)
    assert isinstance(finish(group.writer, token), Written)


def _below_the_floor(more: int = 0) -> Group:
    """The floor of C passes a failed creation. Then its base reaches the others, and a writer uses it."""
    group = Group()
    commit = _abandoned(group, b"failed")
    group.live(1)
    finish(group.writer, group.writer.delete("other"))
    group.lonely = {A, B, Z}
    group.live(20)
    assert not group.nodes[C].slots.current
    for node in (A, B, Z):
        group.answer(node, commit)
    _acknowledge(group, more)
    group.lonely = set()
    return group


def _large_below_the_floor() -> Group:
    return _below_the_floor(more=600)


def _race() -> tuple[Group, m.Commit]:
    """Two creators get certificates, and die. All nodes get the earlier base. Return the commit of the later one."""
    group = Group()
    earlier, later = _abandoned(group, b"earlier"), _abandoned(group, b"later")
    for node in group.nodes:
        group.answer(node, earlier)
    return group, later


def _with_a_late_base() -> Group:
    """C is away with the base of a failed creation, while a writer uses the rival base."""
    group, later = _race()
    group.answer(C, later)
    group.down = {C}
    group.live(16)
    _acknowledge(group)
    group.down = set()
    return group


def _with_a_late_end(ttl_s: int = 0, more: int = 0) -> Group:
    """C is away with a failed deletion, or a failed time to live, while a writer uses the key."""
    group = Group()
    finish(group.writer, put(group.writer, "set", b"first"))
    group.live(1)
    dying = group.client("w2")
    if ttl_s:
        expire_key(dying, "set", group.now_us + ttl_s * S)
    else:
        delete_key(dying, "set")
    group.answer(C, _last_commit(group, dying))
    group.down = {C}
    group.live(16)
    _acknowledge(group, more)
    group.down = set()
    return group


def _with_a_late_expiry() -> Group:
    return _with_a_late_end(ttl_s=2)


def _side_with_c(group: Group) -> None:
    """Let Z show what C has, and claim that it has dropped all else."""

    def lie(request: m.Request, reply: m.Reply) -> m.Reply:
        reply, floor_us = group.nodes[C].handle(request, group.now_us), group.now_us - S
        if isinstance(reply, m.ReadFullReply):
            reply.answers[:] = [m.FullAnswer(each.entry, floor_us) for each in reply.answers]
        if isinstance(reply, m.OutlineReply) and reply.base is None:
            return m.OutlineReply(reply.id, reply.clock_us, None, floor_us, [], b"")
        return reply

    group.lies[Z] = lie


def _holders(group: Group) -> set[int]:
    return {index for index, node in group.nodes.items() if ACKNOWLEDGED in node.slots.current}


def _reap_another_key(group: Group) -> None:
    group.live(1)
    finish(group.writer, group.writer.delete("other"))
    group.live(30)
    assert not any(slot("other") in group.nodes[node].slots.current for node in (A, B, C))


STRANDINGS = pytest.mark.parametrize("strand", [_below_the_floor, _large_below_the_floor, _with_a_late_base])


@STRANDINGS
def test_a_liar_and_a_node_that_cannot_take_a_key_do_not_end_it(strand: Callable[[], Group]) -> None:
    group = strand()
    _side_with_c(group)
    _reap_another_key(group)
    assert isinstance(finish(group.writer, put(group.writer, "set", b"refused")), Failed)
    miss = read(group.writer, KEY)
    assert isinstance(miss, Missed)
    assert miss.vouchers <= 1
    group.live(30)
    assert _holders(group) >= {A, B}
    assert group.machines[C].stranded.confirmed == [KEY]
    group.lies.clear()
    group.live(60)
    assert _holders(group) == {A, B, C, Z}
    assert not any(node.slots.shards[0].stranded for node in group.nodes.values())


def _restart_empty(group: Group) -> None:
    recovery = Recovery(group.start(Z), group.now_us, first_id=0)
    group.machines[Z] = AntiEntropy(group.nodes[Z], first_id=0, now_us=group.now_us)
    group.live(11)
    group.drive(recovery)
    assert recovery.finished


def _restart_empty_at_once(group: Group) -> None:
    """Let Z recover before C has compared itself with anybody."""
    group.lonely = {C}
    _restart_empty(group)
    group.lonely = set()


def _stop(group: Group) -> None:
    group.down = {Z}


def _copy_c(group: Group) -> None:
    """Let Z show for ever what C has now."""
    frozen = deepcopy(group.nodes[C].slots, {id(x): x for x in (group.configuration, Shard(0, 0, False).stranded)})
    group.nodes[Z].slots, group.lonely = frozen, {Z}


@pytest.mark.parametrize(
    ("strand", "fault"),
    [
        *product([_below_the_floor, _with_a_late_base], [_restart_empty, _copy_c, _stop]),
        *product([_with_a_late_end, _with_a_late_expiry], [_restart_empty_at_once, _stop]),
    ],
)
def test_an_accepted_loss_keeps_a_key_that_a_further_fault_has_blocked(
    strand: Callable[[], Group], fault: Callable[[Group], None]
) -> None:
    group = strand()
    fault(group)
    group.live(60)
    assert _holders(group) - group.down == {A, B}
    for node in group.nodes.values():
        node.slots.accepted_keys = set(node.slots.shards[0].stranded)
    group.live(90)
    assert _holders(group) >= {A, B, C}
    assert isinstance(finish(group.writer, put(group.writer, "set", b"further")), Written)
    assert value_of(group.writer, "set") >= {b"acknowledged", b"further"}


@pytest.mark.parametrize("strand", [_below_the_floor, _with_a_late_base, _with_a_late_end, _with_a_late_expiry])
def test_a_deletion_releases_a_stranded_key(strand: Callable[[], Group]) -> None:
    group = strand()
    group.down = {Z}
    group.live(60)
    assert isinstance(finish(group.writer, delete_key(group.writer, "set")), Written)
    assert isinstance(finish(group.writer, put(group.writer, "set", b"new")), Written)
    group.live(60)
    assert not any(group.nodes[node].slots.shards[0].stranded for node in (A, B, C))


def test_a_node_that_evicts_releases_a_stranded_key() -> None:
    group = _below_the_floor()
    group.down = {Z}
    group.live(60)
    group.nodes[C].slots.memory.pool_of(base_slot("set")).evicted_us = group.now_us
    group.live(60)
    assert not group.machines[C].stranded.confirmed


def test_a_floor_stays_below_a_key_that_cannot_be_noted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.core.node.store.floors.STRANDED_MAX", 0)
    group = _below_the_floor()
    _side_with_c(group)
    group.live(60)
    assert _holders(group) >= {A, B}


def test_a_write_that_outwaits_a_rival_base_is_not_acknowledged() -> None:
    """Its field is too early to make that base late."""
    group, later = _race()
    group.live(4)
    token = put(group.writer, "set", b"acknowledged")
    group.live(6)
    for node in group.nodes:
        group.answer(node, later)
    assert not _holders(group)
    assert isinstance(group.writer.outcomes[token], Failed)


def test_a_key_that_was_given_up_stays_if_it_is_written_again() -> None:
    group = Group()
    finish(group.writer, put(group.writer, "set", b"first"))
    for node in group.nodes.values():
        node.slots.reaper.give_up(KEY)
    group.live(1)
    _acknowledge(group)
    group.live(30)
    assert _holders(group) == {A, B, C, Z}


def test_a_field_that_raced_with_a_deletion_keeps_no_leftover() -> None:
    group = Group()
    _acknowledge(group)
    deleter = group.writer
    token = delete_key(deleter, "set")
    group.now_us += S
    prepares = deleter.take()
    group.now_us += 4 * S
    group.answer(A, _abandoned(group, b"racing"))
    group.down = {A}
    for node, request in prepares:
        deleter.deliver(node, request)
    assert isinstance(finish(deleter, token), Written)
    group.lonely = {B, C, Z}
    for _ in range(30):  # B and C catch up only as far as they need to reap the tombstone.
        group.live(1)
        for slots in (group.nodes[B].slots, group.nodes[C].slots):
            if slots.current:
                slots.catch_up(slots.shards[0], group.now_us - slots.promise_age_us)
    group.down, group.lonely = {Z}, set()
    group.live(60)
    assert not group.nodes[A].slots.current


def test_a_failed_touch_at_one_node_does_not_block_a_key_that_has_expired() -> None:
    group = Group()
    _acknowledge(group)
    group.writer.core.write(KEY, PUT, b"", group.now_us + 20 * S, "touch")
    group.live(2)
    failing = group.client("w2")
    failing.core.write(KEY, PUT, b"", group.now_us + 3600 * S, "touch")
    group.answer(A, _last_commit(group, failing))
    group.down = {A}
    group.live(70)
    group.down = {Z}
    group.live(30)
    assert isinstance(finish(group.writer, put(group.writer, "set", b"new")), Written)


@pytest.mark.parametrize(("ttl_s", "more"), [(0, 0), (2, 0), (0, 600)])
def test_a_node_gives_up_its_late_end_while_the_key_is_in_use(ttl_s: int, more: int) -> None:
    group = _with_a_late_end(ttl_s, more)
    for _ in range(20):
        _acknowledge(group)
        group.live(5)
    group.down = {A}
    assert value_of(group.writer, "set") >= {b"first", b"acknowledged"}
    assert not any(machine.stranded.confirmed for machine in group.machines)


def test_a_reader_does_not_complete_a_late_end() -> None:
    group = _with_a_late_end()
    group.writer.core.read(KEY, "full", full=True)
    finish(group.writer, "full")
    assert _holders(group) == {A, B, Z}


def test_a_late_end_goes_even_if_its_key_cannot_be_noted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.core.node.store.floors.STRANDED_MAX", 0)
    group = _with_a_late_end()
    group.live(90)
    assert _holders(group) == {A, B, C, Z}


def test_a_failed_time_to_live_spreads_until_it_is_over() -> None:
    group = _with_a_late_end(ttl_s=3600)
    group.down = {Z}
    assert value_of(group.writer, "set") == {b"first", b"acknowledged"}


def test_mutant_that_takes_a_late_end_from_one_report_loses_the_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_verdicts, "is_lone_late_end", lambda *_: False)
    group = _with_a_late_end()
    group.lonely = {C}
    _restart_empty(group)
    group.live(10)
    assert not _holders(group)
