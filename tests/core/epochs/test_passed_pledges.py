"""§6, checkpoints, rules 5 and 13: a held-back checkpoint undoes nothing that a read has shown. Node 0 is the liar."""

from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE
from quorumcache.core.node.store.fields.checkpoint_state import NEEDLESS_MAX
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.node.upkeep.reported_pledges import LonePledges, take_pledge
from quorumcache.storage import Identity, SqliteStorage
from tests.core.node.wasteful_key import WastefulKey
from tests.support import fields
from tests.support.epoch_change import Move, with_nodes
from tests.support.steps import S, finish

LIAR, JOINER = 0, 2


class Replacement(Move):
    """Node 2 is replaced. `change` alters each report that the new node gets, or withholds it."""

    def __init__(self, key: WastefulKey, change: Callable[[int, m.ReportReply], Any]) -> None:
        before = key.cluster.configuration
        super().__init__(with_nodes(before, [0, 1, 4, 3]), before)
        self.old = key.cluster
        self._change = change
        for index in range(4):
            self.seal(index)
        for index in (0, 1, 3, JOINER):
            self.activate(index)
        key.cluster = self.new
        self.new.now_us += 20 * S

    def report(self, peer: int, request: m.Request, now_us: int, client: bytes) -> m.Reply:
        reply = super().report(peer, request, now_us, client)
        assert isinstance(reply, m.ReportReply)
        return self._change(peer, reply) or m.Pong(request.id, now_us)

    def renewed(self, commit: m.Commit) -> m.Commit:
        return replace(commit, configuration=self.after.digest)


def hiding_pledges(silent: int) -> Callable[[int, m.ReportReply], Any]:
    return lambda peer, reply: None if peer == silent else replace(reply, pledges={}) if peer == LIAR else reply


def inventing_pledges(slots: Iterable[bytes], silent: int | None = None) -> Callable[[int, m.ReportReply], Any]:
    pledges = dict.fromkeys(slots, 1 << 60)
    return lambda peer, reply: None if peer == silent else replace(reply, pledges=pledges) if peer == LIAR else reply


def withheld_write(key: WastefulKey) -> m.Commit:
    fields.put(key.client, "set", b"late") if key.kind == "set" else key.count(0, 101)
    return key.withheld()


def ignore_pledge(key: WastefulKey) -> None:
    state = key.key(LIAR).checkpoint_state
    state.granted, state.is_unsure = None, False


def is_readable(key: WastefulKey, down: set[int]) -> bool:
    key.cluster.down = down
    client = key.cluster.client()
    client.core.read(key.base, token := object())
    outcome = finish(client, token)
    key.cluster.down = set()
    return hasattr(outcome, "fields")


@pytest.mark.parametrize("silent", [1, 2], ids=["leaver", "stayer"])
@pytest.mark.parametrize(("kind", "value"), [("set", {b"stays"}), ("counter", 16)], ids=["set", "counter"])
def test_a_new_node_shows_no_write_that_a_held_back_checkpoint_would_undo(kind: str, value: Any, silent: int) -> None:
    key = WastefulKey(kind, shards=1)
    late, held = withheld_write(key), key.propose(LIAR, (1, 2))
    move = Replacement(key, hiding_pledges(silent))
    ignore_pledge(key)
    key.send(move.renewed(late), LIAR, 3)
    assert not is_readable(key, down={1})
    key.send(move.renewed(held), 0, 1, 2, 3)
    assert key.value(down={LIAR}) == value


def test_a_node_that_starts_empty_gets_its_pledge_back() -> None:
    key = WastefulKey("set", shards=1)
    cluster = key.cluster
    late, held = withheld_write(key), key.propose(LIAR, (1, 2))
    recovery = Recovery(cluster.start(2), cluster.now_us, first_id=0)
    while not recovery.finished:
        cluster.now_us = max(cluster.now_us, recovery.deadline_us)
        recovery.wake(cluster.now_us)
        while recovery.outbox:
            (peer,), request = recovery.outbox.pop()
            recovery.receive(peer, hiding_pledges(-1)(peer, cluster.answer(peer, request)), cluster.now_us)
    ignore_pledge(key)
    key.send(late, LIAR, 3)
    assert not is_readable(key, down={1})
    key.send(held, 1, 2, 3)
    assert key.value(down={LIAR}) == {b"stays"}


def test_a_passed_pledge_outlasts_a_restart_and_an_hour_and_ends_with_the_next_checkpoint() -> None:
    key = WastefulKey("set", shards=1)
    key.propose(LIAR, (1, 2))
    Replacement(key, hiding_pledges(1))
    joiner = key.cluster.nodes[JOINER]
    key.key(JOINER).checkpoint_state = None
    joiner.slots.resume(key.cluster.now_us)
    key.cluster.now_us += 3600 * S
    joiner.tick(key.cluster.now_us)
    assert not is_readable(key, down={LIAR})
    key.send(key.propose(JOINER, (1, 3)), 1, 2, 3)
    assert (key.value(down={LIAR}), joiner.slots.open) == ({b"stays"}, {})


def test_storage_keeps_a_passed_pledge(tmp_path: Path) -> None:
    cluster = fields.cluster_of()
    node, base = cluster.nodes[JOINER], fields.base_slot("set")
    identity = Identity(cluster.configuration.cluster_id, cluster.configuration.digest, node.key)
    with closing(SqliteStorage(tmp_path)) as storage:
        storage.open(identity, node.slots)
        node.slots.journal = journal = Journal()
        journal.shards.update({shard.number: shard for shard in node.slots.shards})
        client = cluster.client()
        finish(client, fields.put(client, "set", b"member"))
        take_pledge(node, base, cluster.now_us, cluster.now_us)
        storage.write(journal, node.slots)
    slots = fields.cluster_of().nodes[JOINER].slots
    with closing(SqliteStorage(tmp_path)) as storage:
        assert storage.open(identity, slots)
    slots.resume(cluster.now_us)
    assert (slots.keys[base].is_unsure, slots.pledges_us([base])) == (True, {base: cluster.now_us})


def test_a_pledge_for_a_checkpoint_that_a_report_shows_has_ended() -> None:
    key = WastefulKey("set", shards=1)
    key.send(key.propose(LIAR, (1, 2)), 2)
    Replacement(key, hiding_pledges(3))
    assert not key.key(JOINER).is_unsure


def test_an_invented_pledge_counts_for_nothing_beside_q_other_reports() -> None:
    key = WastefulKey("set", shards=1)
    Replacement(key, inventing_pledges([key.base]))
    assert key.value(down={LIAR}) == {b"stays"}


def test_an_invented_pledge_for_the_far_future_ends_with_the_next_checkpoint() -> None:
    key = WastefulKey("set", shards=1)
    Replacement(key, inventing_pledges([key.base], silent=2))
    key.send(key.propose(JOINER, (1, 3)), 1, 2, 3)
    assert key.value(down={LIAR}) == {b"stays"}


def test_an_invented_pledge_does_not_block_a_deleted_key_which_gets_no_checkpoint() -> None:
    key = WastefulKey("set", shards=1)
    key.client.core.write(key.base, DELETE, b"", 0, token := object())
    finish(key.client, token)
    Replacement(key, inventing_pledges([key.base], silent=2))
    key.cluster.down = {LIAR}
    client = key.cluster.client()
    finish(client, fields.put(client, "set", b"again"))
    assert key.value(down={LIAR}) == {b"again"}


def test_a_liar_makes_a_new_node_unsure_of_few_keys_and_the_node_counts_the_others_as_stranded() -> None:
    key = WastefulKey("set", shards=1)
    names = [f"quiet{number}" for number in range(NEEDLESS_MAX + 4)]
    for name in names:
        finish(key.client, fields.put(key.client, "set", b"member", key=name))
    quiet = [fields.base_slot("set", name) for name in names]
    Replacement(key, inventing_pledges(quiet, silent=2))
    slots = key.cluster.nodes[JOINER].slots
    assert [slots.keys[slot].is_unsure for slot in quiet if slot in slots.keys] == [True] * NEEDLESS_MAX
    assert (sum(map(slots.is_stranded, quiet)), slots.recovering) == (4, [])


def test_a_liar_cannot_strand_a_key_with_waste_by_using_up_the_limit_of_a_correct_peer() -> None:
    key = WastefulKey("set", shards=1)
    for number in range(NEEDLESS_MAX):
        finish(key.client, fields.put(key.client, "set", b"member", key=f"quiet{number}"))
    key.propose(LIAR, (1,))
    granter = key.cluster.nodes[1]
    for slot in granter.slots.keys.keys() - {key.base}:
        take_pledge(granter, slot, key.cluster.now_us, key.cluster.now_us)
    Replacement(key, hiding_pledges(LIAR))
    slots = key.cluster.nodes[JOINER].slots
    assert [each.is_unsure for each in slots.keys.values()] == [True] * (NEEDLESS_MAX + 1)


def test_each_peer_has_a_limit_of_its_own_which_ended_pledges_free() -> None:
    lone = LonePledges()

    def admit(number: int, *reporters: int) -> bool:
        return lone.admit(b"%d" % number, reporters, 1)

    assert all(admit(number, LIAR) for number in range(NEEDLESS_MAX))
    assert [admit(-1, LIAR), admit(-2, 1), admit(-3, LIAR, 1)] == [False, True, True]
    lone.keep_only({b"%d" % number for number in range(1, NEEDLESS_MAX)})
    assert [admit(-4, LIAR), admit(-5, LIAR)] == [True, False]


def test_a_further_grant_does_not_let_an_unsure_node_confirm_the_late_write() -> None:
    key = WastefulKey("set")
    late, held = withheld_write(key), key.propose(LIAR, (1, 2))
    key.send(late, LIAR, 1, 3)
    assert key.propose(3, (1,)) is None  # Node 1 grants a checkpoint that has the write, and no quorum follows.
    assert key.key(1).checkpoint_state.granted.cut_us > key.key(2).checkpoint_state.granted.cut_us
    assert key.send(late, 1) != [m.OK]
    key.send(held, 0, 1, 2, 3)
    assert key.value() == {b"stays"}
