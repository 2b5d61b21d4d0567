"""§9 and decision 0022: if one node has the successor, all nodes and clients move to it by themselves.

For the state that nodes keep, see `tests/core/epochs/test_cluster.py`.
"""

import random
from dataclasses import replace

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Failed, Found, Written
from quorumcache.core.config import SignedConfiguration, amend
from quorumcache.core.epoch_search import EpochSearch
from quorumcache.core.messages.epochs import Signed, shown, signed_of
from quorumcache.core.model import PUT
from quorumcache.core.proofs.seals import Step
from quorumcache.wire.keys import verify
from tests.support import fields
from tests.support.cluster import configuration_of, key_of, slot
from tests.support.epoch_change import FIRST, value_of, with_nodes
from tests.support.membership import Person, World, harmless, order, signed

KEYS = [f"k{i}" for i in range(6)]


def test_all_nodes_move_to_the_next_epoch_if_one_of_them_seals() -> None:
    """Decision 0016, point 5: If one node seals its epoch, all nodes move to the next one without further help."""
    world = World()
    reply = order(world, harmless())
    assert isinstance(reply, m.SealReply)
    assert not reply.begun
    assert len(reply.seals) == 1
    world.advance(200_000)
    assert world.epochs() == [2] * 5
    again = order(world, harmless())
    assert isinstance(again, m.SealReply)
    assert again.begun
    assert all(len(record.steps) == 1 for record in world.records.values())


def test_clients_follow_and_lose_nothing() -> None:
    world = World()
    writer, reader = Person(world), Person(world, None)
    for key in KEYS:
        writer.set(key, key.encode())
    order(world, harmless())
    world.advance(100_000)
    assert [reader.get(key) for key in KEYS] == [key.encode() for key in KEYS]
    writer.set("k0", b"new")
    assert reader.get("k0") == b"new"
    assert (writer.core.configuration.epoch, reader.core.configuration.epoch) == (2, 2)


def test_operations_under_way_go_on_in_the_next_epoch() -> None:
    """Decision 0016, point 3: Reads, and writes without a certificate, begin again in the next epoch.

    Each ends once.
    """
    world = World()
    writer, reader = Person(world), Person(world, None)
    for key in KEYS:
        writer.set(key, b"before")
    keys = [info.key for info in FIRST.nodes]
    slow = set(keys[:4])
    world.is_lost = lambda source, target: target in slow  # Requests to four of the five nodes are lost.
    tokens = [writer.begin_write(key, b"after") for key in KEYS[:3]]
    reads = [reader.begin_read(key, full=full) for key in KEYS for full in (False, True)]
    world.pump()
    assert not any(token in writer.outcomes for token in tokens)
    world.is_lost = lambda _source, _target: False
    order(world, harmless())
    world.advance(1_000_000)
    assert all(isinstance(writer.outcomes[token], Written) for token in tokens)
    assert all(isinstance(reader.outcomes[token], Found) for token in reads)
    assert [reader.get(key) for key in KEYS] == [b"after"] * 3 + [b"before"] * 3


def test_a_certificate_that_was_sent_is_sent_again_as_it_is() -> None:
    """Decision 0016, point 3: A commit that was sent before the change of epoch is sent again as it is.

    Nothing else is proposed for the write. It is done when q nodes of the next epoch have the entry.
    """
    world = World(configuration_of())
    writer = Person(world)
    commits: list[m.Request] = []
    ask = world.ask

    def without_commits(source: bytes, target: bytes, request: m.Request) -> m.Reply | None:
        if isinstance(request, m.Commit):
            commits.append(request)
            return None
        return ask(source, target, request)

    world.ask = without_commits  # type: ignore[method-assign]
    token = writer.begin_write("k", b"v")
    world.pump()
    assert commits
    assert token not in writer.outcomes
    world.ask = ask  # type: ignore[method-assign]
    order(world, harmless(world.first))
    world.advance(300_000)
    outcome = writer.outcomes[token]
    assert isinstance(outcome, Written)
    first = commits[0]
    assert isinstance(first, m.Commit)
    for node in world.nodes.values():
        assert node.configuration.epoch == 2
        stored = node.node.slots.current[slot("k")]
        assert stored.header == first.bundles[0].items[0].header
        assert stored.batch.certificate.configuration == world.first.digest


def test_a_field_whose_commit_was_sent_stays_in_its_generation() -> None:
    """A field whose commit was sent stays in its generation when the epoch changes.

    The client must not conclude that no quorum accepts the field. It would then wipe the key, with all its fields.
    """
    world = World(fields.configuration())
    writer, first, second = Person(world), 1001, 1002
    writer.core.write(fields.slot_at("map", b"a"), PUT, b"1", 0, first)
    world.pump()
    ask = world.ask

    def without_commits(source: bytes, target: bytes, request: m.Request) -> m.Reply | None:
        return None if isinstance(request, m.Commit) else ask(source, target, request)

    world.ask = without_commits  # type: ignore[method-assign]
    writer.core.write(fields.slot_at("map", b"b"), PUT, b"2", 0, second)
    world.pump()
    assert second not in writer.outcomes
    world.ask = ask  # type: ignore[method-assign]
    order(world, harmless(world.first))
    world.advance(300_000)
    before, after = writer.outcomes[first], writer.outcomes[second]
    assert isinstance(before, Written)
    assert isinstance(after, Written)
    assert before.generation == after.generation != b""


def test_a_node_that_was_away_catches_up_when_it_asks_for_the_next_epoch() -> None:
    world = World()
    Person(world).set("k", b"v")
    away = FIRST.nodes[4].key
    world.is_lost = lambda source, target: away in (source, target)
    order(world, harmless())
    world.advance(500_000)
    assert world.nodes[away].configuration.epoch == 1
    world.is_lost = lambda _source, _target: False
    world.nodes[away].ask_for_next_epoch(world.now_us)
    world.advance(300_000)
    assert world.nodes[away].configuration.epoch == 2


def test_a_node_that_sealed_stays_silent_over_a_restart_and_goes_on() -> None:
    """Decision 0016, points 5 and 7: A sealed node that restarts finds its seal in the record, and stays silent.

    It moves on when it can reach the others and has their seals.
    """
    world = World()
    first = FIRST.nodes[0].key
    world.is_lost = lambda source, target: first in (source, target) and b"" not in (source, target)
    order(world, harmless())
    world.start(first, FIRST, started_us=world.now_us)
    node = world.nodes[first]
    assert node.is_sealed
    reply = world.ask(b"", first, m.Read(1, FIRST.digest, [slot("k")]))
    assert isinstance(reply, m.Reject)
    assert reply.code == m.SEALED
    world.is_lost = lambda _source, _target: False
    world.advance(2_000_000)
    assert world.epochs() == [2] * 5
    # If the node starts with the first configuration again, it finds its present epoch in the record.
    world.start(first, FIRST, started_us=world.now_us)
    assert world.nodes[first].configuration.epoch == 2


def test_nodes_that_join_leave_and_are_replaced() -> None:
    world = World()
    writer = Person(world)
    for key in KEYS:
        writer.set(key, b"v")
    after = with_nodes(FIRST, [0, 1, 2, 3, 7])
    order(world, after)
    world.advance(300_000)
    left = world.nodes[FIRST.nodes[4].key]
    assert left.has_left
    assert left.moved[0].carried is None
    reply = world.ask(b"", left.node.key, m.Read(1, FIRST.digest, [slot("k")]))
    assert isinstance(reply, m.Reject)
    assert reply.code == m.SEALED
    # A joining node asks the nodes of an epoch that it knows, until it finds the successor that names its key.
    ids = iter(range(1, 1000))
    following = EpochSearch(FIRST, verify, lambda: next(ids), world.now_us, history=False)
    following.wake(world.now_us)
    for indices, request in following.outbox:
        for index in indices:
            answer = world.ask(b"", FIRST.nodes[index].key, request)
            assert answer is not None
            following.receive(index, answer)
    assert [configuration.digest for configuration in following.chain] == [after.digest]
    assert [writer.get(key) for key in KEYS] == [b"v"] * 6


def test_a_stranger_ends_no_epoch() -> None:
    """A successor without valid signatures of the administrators ends no epoch. The node does not even parse it."""
    world = World()
    after = harmless()
    target = FIRST.nodes[0].key
    for successor in (
        signed_of(SignedConfiguration(after)),
        signed_of(signed(after, ["w1"])),
        Signed(b"{" * 1000, ((key_of("admin").public, bytes(64)),)),
        Signed(b"[]", ((key_of("admin").public, key_of("admin").sign(b"[]")),)),
        signed_of(signed(harmless(after))),
    ):
        reply = world.ask(b"", target, m.SealEpoch(1, FIRST.digest, successor, []))
        assert isinstance(reply, m.Reject), successor
        assert reply.code == m.NOT_ALLOWED
    assert not world.nodes[target].is_sealed


def test_a_second_successor_is_refused_permanently() -> None:
    """Decision 0016, point 6: A node that sealed its epoch for one successor refuses every other one.

    Administrators who sign two successors can stop the cluster, but not split it.
    """
    world = World()
    world.is_lost = lambda source, target: b"" not in (source, target)
    order(world, harmless())
    other = amend.successor_of(FIRST, grace_us=FIRST.grace_us + 2)
    reply = order(world, other)
    assert isinstance(reply, m.Reject)
    assert "seals it for no other" in reply.detail
    world.is_lost = lambda _source, _target: False
    world.advance(500_000)
    assert world.epochs() == [2] * 5
    reply = order(world, other)
    assert isinstance(reply, m.Reject)
    assert "has begun" in reply.detail


def test_a_node_that_cannot_write_its_record_does_not_seal() -> None:
    world = World()
    world.records[FIRST.nodes[0].key].fails = True
    reply = order(world, harmless())
    assert isinstance(reply, m.Reject)
    assert "disk is full" in reply.detail
    assert not world.nodes[FIRST.nodes[0].key].is_sealed
    assert Person(world).get("k") is None


def test_liars_lead_no_client_astray() -> None:
    """Decision 0016, point 8: f liars that show a successor without seals cannot move a client to it."""
    world = World(configuration_of())
    liar = world.nodes[world.first.nodes[0].key]
    after = harmless(world.first)
    handle = liar.handle

    def lie(request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply:
        if isinstance(request, m.Follow):
            step = Step(signed(after), ())
            return m.FollowReply(request.id, now_us, [shown(step)], None, [])
        if isinstance(request, m.Read | m.Prepare | m.Commit):
            return m.Reject(request.id, now_us, m.SEALED, "it is over")
        return handle(request, now_us, client)

    liar.handle = lie  # type: ignore[method-assign]
    writer = Person(world)
    for key in KEYS:
        writer.set(key, b"v")
        assert writer.get(key) == b"v"
    assert writer.core.configuration.epoch == 1


def test_a_client_that_begins_late_learns_earlier_epochs() -> None:
    """A client that begins with the latest configuration asks for the earlier ones, whose certificates still count."""
    world = World(configuration_of())
    Person(world).set("k", b"v")
    second = harmless(world.first)
    order(world, second)
    world.advance(200_000)
    third = harmless(second)
    order(world, third)
    world.advance(200_000)
    assert world.epochs() == [3] * 4
    late = Person(world, None, third)
    assert late.core.epoch_watcher.lacks_history
    late.core.epoch_watcher.ask_for_next_epoch(world.now_us)
    world.pump()
    assert not late.core.epoch_watcher.lacks_history
    token = late.begin_read("k", full=True)
    world.pump()
    assert value_of(late.outcomes[token]) == b"v"


def test_a_write_of_a_writer_that_is_revoked_meanwhile_does_not_count() -> None:
    """Decision 0016, point 3: If a writer is revoked during its write, the write fails or is unknown.

    No read shows it.
    """
    world = World(configuration_of())
    writer = Person(world, "w3")
    writers = tuple(replace(w, status="revoked") if w.name == "w3" else w for w in world.first.writers)
    world.is_lost = lambda source, target: key_of("w3").public in (source, target)
    token = writer.begin_write("k", b"v")
    world.pump()
    order(world, amend.successor_of(world.first, writers=writers))
    world.advance(200_000)
    world.is_lost = lambda _source, _target: False
    world.advance(6_000_000)
    assert isinstance(writer.outcomes[token], Failed)
    assert Person(world, None, None).get("k") is None


@pytest.mark.parametrize("seed", range(6))
def test_no_acknowledged_write_is_lost_over_several_epochs_with_lost_messages(seed: int) -> None:
    """No acknowledged write is lost while the epoch changes several times and messages are lost."""
    draw = random.Random(f"membership {seed}")
    world = World(configuration_of())
    world.is_lost = lambda _source, _target: draw.random() < 0.05
    writers = [Person(world, name) for name in ("w1", "w2")]
    reader = Person(world, None)
    known: dict[str, bytes] = {}
    configuration = world.first
    for round_ in range(4):
        for number in range(6):
            key, value = draw.choice(KEYS), f"{round_}.{number}".encode()
            draw.choice(writers).set(key, value)
            known[key] = value
            if number == 3:
                configuration = harmless(configuration)
                while not isinstance(order(world, configuration, to=draw.choice(list(world.nodes))), m.SealReply):
                    world.advance(100_000)
        for key in KEYS:
            assert reader.get(key) == known.get(key)
            for node in world.nodes.values():
                node.ask_for_next_epoch(world.now_us)
    world.advance(3_000_000)
    assert world.epochs() == [5] * 4
