"""§7: A node joins a group, serves there, and loses its state before the old group has told it everything.

It has lost writes of the present epoch too. The old group does not know them, so the node recovers as after any loss.
"""

from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found, Missed, Written
from quorumcache.core.config import Configuration, amend
from quorumcache.core.node.lifecycle.stored_state import carry_with, write_changes
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.upkeep.epoch_state import (
    Joining,
    join_without_state,
    still_joining,
    to_ask,
    unrecovered_joins,
)
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.node.stored_state import StateInStorage
from quorumcache.storage import Identity, SqliteStorage
from quorumcache.wire.keys import verify
from tests.core.node.upkeep.late_reports import Late, copy_of, late
from tests.support.batches import SECOND_US
from tests.support.cluster import configuration_of, key_of
from tests.support.epoch_change import Move, value_of, with_nodes
from tests.support.exact import exact_configuration
from tests.support.membership import harmless

BEFORE = configuration_of(shards=1)
AFTER = with_nodes(BEFORE, [0, 1, 2, 7])
#: The roles of the members of AFTER. Node 3 of BEFORE left, and never heard of later writes.
KNOWS, LIES, LAGS, JOINED = range(4)
JOINER = key_of("node 7")


class Notes:
    """A stand-in for the joining node's record: the epochs in which it served, and the joins that it finished."""

    def __init__(self, *served: Configuration) -> None:
        self.known: list[Configuration] = []
        self.served = served

    def joined(self, before: Configuration) -> None:
        self.known.append(before)

    def has_joined(self, before: Configuration) -> bool:
        return before in self.known

    def has_served(self, configuration: Configuration) -> bool:
        return configuration in self.served


class Replaced(Move):
    """A cluster with a complete value, in which node 7 replaces node 3. No report has reached node 7 yet."""

    def __init__(self) -> None:
        super().__init__(AFTER, BEFORE)
        assert isinstance(self.old.client().set("k", b"old"), Written)
        for index in range(4):
            self.seal(index)
        for index in range(4):
            self.activate(index)
        self.new.now_us += 3 * SECOND_US  # Later stamps are above the floor of the node that joined.
        self.told_us = 0
        liar, asks = copy_of(self.new.nodes[LIES]), (m.Read, m.ReadFull, m.Report)
        self.new.lies[LIES] = lambda request, reply: (
            liar.handle(request, self.new.now_us) if isinstance(request, asks) else reply
        )

    def _recover(self, node: Node, joined: tuple[int, ...], now_us: int) -> None:
        pass

    def write(self, writer: str = "w1") -> None:
        """Replace the value. The joined node answers, and the write does not reach the node that lags."""
        client = self.new.client(writer)
        token = client.write("k", b"new")
        while token not in client.outcomes:
            for node, request in client.take():
                if node != LAGS:
                    client.deliver(node, request)
            self.new.now_us += 20_000
            client.core.wake(self.new.now_us)
        assert isinstance(client.outcomes[token], Written)

    def forget(self) -> Node:
        """Restart node 7 without state."""
        verifier = Verifier(verify, [AFTER, BEFORE])
        node = self.new.nodes[JOINED] = Node(AFTER, JOINED, JOINER.sign, verifier, started_us=self.new.now_us)
        return node

    def recover(self, node: Node, joining: Joining) -> None:
        """Let the node ask the others. The member of the old group that knows the value does not answer."""
        new = self.new
        joined = {number for _, numbers in joining for number in numbers}
        asked = [(AFTER, Recovery(node, new.now_us, first_id=1, joined=joined))]
        for before, numbers in to_ask(joining, BEFORE):
            asked.append((before, Recovery(node, new.now_us, first_id=1, joined=numbers, before=before)))
        end_us = new.now_us + 4 * AFTER.op_time_us
        while node.slots.recovering:
            assert new.now_us < end_us
            new.now_us += 50_000
            for configuration, recovery in asked:
                recovery.wake(new.now_us)
                sent, recovery.outbox = recovery.outbox, []
                for peer, request in [(peer, request) for peers, request in sent for peer in peers]:
                    reply = self.told(configuration, peer, request)
                    if reply is not None:
                        recovery.receive(peer, reply, new.now_us)
            self.told_us = self.told_us or (new.now_us if node.slots.current else 0)

    def told(self, configuration: Configuration, peer: int, request: m.Request) -> m.Reply | None:
        if configuration is AFTER:
            return self.new.answer(peer, request)
        if peer == KNOWS:
            return None
        if peer == LIES:
            return self.new.answer(peer, replace(request, configuration=AFTER.digest))
        return self.report(peer, request, self.new.now_us, JOINER.public)

    def read(self, of: Sequence[int]) -> bytes | None:
        """Return the value that a reader finds if only these nodes answer."""
        reader = self.new.client(None)
        token = reader.read("k")
        while token not in reader.outcomes:
            for node, request in reader.take():
                if node in of:
                    reader.deliver(node, request)
            self.new.now_us += 20_000
            reader.core.wake(self.new.now_us)
        outcome = reader.outcomes[token]
        assert isinstance(outcome, Found | Missed)
        return value_of(outcome)


def test_a_joined_node_that_lost_a_write_takes_nothing_older_from_the_old_group() -> None:
    move = Replaced()
    move.write()
    node = move.forget()
    move.recover(node, join_without_state([BEFORE, AFTER], node.slots, JOINER.public, Notes(AFTER)))
    assert move.read([LIES, LAGS, JOINED]) != b"old"
    assert move.read([KNOWS, LAGS, JOINED]) == b"new"


def test_without_the_note_the_node_takes_the_old_value() -> None:
    """If its record does not say that it served, the node takes the old value. So the test above can fail.

    One node lags, one lies, and the node that left is the third to report the old value.
    """
    move = Replaced()
    move.write()
    node = move.forget()
    move.recover(node, join_without_state([BEFORE, AFTER], node.slots, JOINER.public, Notes()))
    assert move.read([LIES, LAGS, JOINED]) == b"old"


def test_a_node_that_never_served_recovers_from_the_old_group_at_once() -> None:
    move = Replaced()
    node, began_us = move.forget(), move.new.now_us
    move.recover(node, join_without_state([BEFORE, AFTER], node.slots, JOINER.public, Notes()))
    assert began_us < move.told_us < began_us + AFTER.op_time_us
    assert move.read([LIES, LAGS, JOINED]) == b"old"


def test_a_lost_shard_does_not_count_as_joined_at_the_next_start() -> None:
    """A node served a shard and then lost its state. At its next start, it recovers the shard and does not join it.

    To join would mean to ask the old group, which lacks the later writes. The stored state shows only that the shard is
    incomplete. The node's record shows that the node has served it.
    """
    chain = [BEFORE, AFTER, harmless(AFTER)]
    node = Replaced().forget()
    for served in (AFTER, chain[-1]):
        notes = Notes(served)
        assert join_without_state(chain, node.slots, JOINER.public, notes) == []
        assert unrecovered_joins(chain, node.slots.behind, JOINER.public, notes.has_joined) == []
    for served in ((), (BEFORE,)):  # A note about BEFORE does not count, because the node was not in this group then.
        notes = Notes(*served)
        assert join_without_state(chain, node.slots, JOINER.public, notes) == [(BEFORE, (0,))]
        assert not notes.known


@pytest.mark.parametrize("restarts", [False, True], ids=["keeps running", "restarts from storage"])
def test_nothing_older_replaces_a_revoked_writers_entry(restarts: bool, tmp_path: Path) -> None:
    """If a joined node dropped an entry because its writer was revoked, the node takes nothing older instead.

    The liar, the node that lags and the node that left all report the older value. If the joined node took that value,
    it would form a quorum for the value with the liar and the node that lags.
    """
    move = Replaced()
    move.write("w2")
    last = amend.revoke_writer(AFTER, "w2")

    def empty_node() -> Node:
        return Node(last, JOINED, JOINER.sign, Verifier(verify, [last, AFTER, BEFORE]), started_us=None)

    joined, node = move.new.nodes[JOINED], empty_node()
    storage = SqliteStorage(tmp_path)
    storage.open(Identity(AFTER.cluster_id, AFTER.digest, JOINER.public), joined.slots)
    journal = joined.slots.journal = Journal()
    journal.entries.update(dict.fromkeys(joined.slots.current))
    journal.shards[0] = joined.slots.shards[0]
    write_changes(StateInStorage(storage), joined)
    carry_with(StateInStorage(storage))(joined, node, move.new.now_us)
    storage.close()
    if restarts:
        node, storage = empty_node(), SqliteStorage(tmp_path)
        assert storage.open(Identity(last.cluster_id, last.digest, JOINER.public), node.slots)
        storage.close()
    assert node.slots.recovering
    move.recover(node, still_joining([(BEFORE, (0,))], node.slots))
    assert not node.slots.current
    assert not node.slots.shards[0].slot_floors, "the recovery is over, so the record of dropped keys must be empty"


@pytest.mark.parametrize("has_served", [False, True])
def test_a_node_that_served_takes_no_votes_from_the_previous_group(has_served: bool) -> None:
    before = exact_configuration()
    after = with_nodes(before, [0, 1, 2, 7])
    node = Node(after, JOINED, JOINER.sign, Verifier(verify, [after, before]), started_us=SECOND_US)
    join_without_state([before, after], node.slots, JOINER.public, Notes(*[after] * has_served))
    assert node.slots.instances is not None
    assert node.slots.instances.silent == {0}
    assert node.slots.instances.joining == (set() if has_served else {0})


class Forgetful(Late):
    """Members that join lose their state again and again, and recover as after any loss."""

    def __init__(self, seed: int, *, quiet: bool) -> None:
        super().__init__(seed, quiet=quiet)
        # `Late` drops most requests that go to the node `self.leaves`. Here that node has to be one that stays in the
        # group, such as `self.evicts`.
        self.leaves = self.evicts

    def report(self, peer: int, request: m.Request, now_us: int, client: bytes) -> m.Reply:
        if request.configuration == self.after.digest:
            reply = self.new.answer(peer, request)
            assert reply is not None
            return reply
        return super().report(peer, request, now_us, client)

    def befall(self) -> None:
        new = self.new
        joined = [index for index, node in new.nodes.items() if self.before.node_by_key(node.key) is None]
        if not joined or self.draw.random() < 0.3:
            super().befall()
            return
        if self.draw.random() < 0.7:
            self.write(new)
            return
        was = new.nodes[self.draw.choice(joined)]
        node = new.nodes[was.index] = Node(self.after, was.index, was.sign, was.verifier, started_us=new.now_us)
        self.recoveries = [each for each in self.recoveries if each[0].node is not was]
        self.recoveries.append((Recovery(node, new.now_us, first_id=1), [], []))


@pytest.mark.parametrize("seed", range(18, 28))
def test_no_read_is_stale_however_often_joining_nodes_lose_their_state(seed: int) -> None:
    late(seed, quiet=False, kind=Forgetful).check(strict=False)
