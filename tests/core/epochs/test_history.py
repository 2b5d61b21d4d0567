"""§9 and decision 0022, "History": a node or client that begins late learns the earlier configurations.

Otherwise it would take every earlier entry for a lie. It learns them however late the others answer, and however many
configurations there were.
"""

import pytest

from quorumcache.core.client.epoch_change import move_to_epoch
from quorumcache.core.config import Configuration, amend
from quorumcache.core.config.succession import changes
from quorumcache.core.messages import epochs as epochmessages
from quorumcache.core.node.upkeep.epoch_state import still_joining, to_ask, unrecovered_joins
from quorumcache.core.node.upkeep.recovery import Recovery
from tests.support.cluster import configuration_of
from tests.support.epoch_change import FIRST, with_nodes
from tests.support.membership import Memory, Person, World, harmless, order


def moved(world: World, epochs: int) -> Configuration:
    """Move the world through so many epochs, and return the last configuration."""
    configuration = world.first
    for _ in range(epochs):
        configuration = harmless(configuration)
        order(world, configuration)
        world.advance(200_000)
    assert world.epochs() == [1 + epochs] * len(world.nodes)
    return configuration


def begin_anew(world: World, configuration: Configuration) -> bytes:
    """Start the last node with the newest configuration and an empty record. Return its key."""
    key = configuration.nodes[-1].key
    world.records[key] = Memory()
    world.start(key, configuration, started_us=world.now_us)
    world.nodes[key].ask_for_next_epoch(world.now_us)
    return key


def test_a_node_that_starts_long_before_the_others_learns_earlier_epochs() -> None:
    world = World(configuration_of())
    key = begin_anew(world, moved(world, 1))
    world.is_lost = lambda source, target: key in (source, target)
    world.advance(20_000_000)
    world.is_lost = lambda _source, _target: False
    world.advance(3_000_000)
    assert [each.digest for each in world.nodes[key].known] == [world.first.digest]


def test_a_node_learns_earlier_epochs_even_if_the_next_one_begins_first() -> None:
    world = World(configuration_of())
    second = moved(world, 1)
    key = begin_anew(world, second)
    third = harmless(second)
    order(world, third, to=key)
    world.advance(500_000)
    assert world.epochs() == [3] * 4
    assert [each.digest for each in world.nodes[key].known] == [world.first.digest, second.digest]


@pytest.mark.parametrize("lies", ["none", "nothing", "no more"])
def test_more_history_than_one_reply_carries_is_learnt(monkeypatch: pytest.MonkeyPatch, lies: str) -> None:
    """A history that is longer than one reply reaches a node, although messages are lost, and then a client.

    A liar sends nothing, or only the first reply.
    """
    monkeypatch.setattr(epochmessages, "STEPS_MAX", 3)
    world = World(configuration_of())
    Person(world).set("k", b"v")
    last = moved(world, 8)
    key = begin_anew(world, last)
    liar = world.nodes[last.nodes[0].key]
    if lies != "none":
        del liar.known[: -3 if lies == "no more" else None]
    lost = iter([False] * 5 + [True] * 9)
    world.is_lost = lambda source, target: key in (source, target) and next(lost, False)
    world.advance(6_000_000)
    world.is_lost = lambda _source, _target: False
    assert [each.epoch for each in world.nodes[key].known] == list(range(1, 9))
    # The node has the configurations but not the steps. It can still tell clients about them.
    others = {info.key for info in last.nodes[:3]}
    late = Person(world, None, last)
    world.is_lost = lambda source, target: late.key == source and target in others
    late.core.epoch_watcher.ask_for_next_epoch(world.now_us)
    world.advance(1_000_000)
    assert not late.core.epoch_watcher.lacks_history
    world.is_lost = lambda _source, _target: False
    assert late.get("k") == b"v"


def test_a_node_that_moves_two_epochs_still_joins_the_shards_of_the_first() -> None:
    """Decision 0022: A node that moves two epochs at once still joins the shards that it got in the first of them.

    It asks the members of the old group until q have reported.
    """
    world = World()
    away, others = FIRST.nodes[0].key, [info.key for info in FIRST.nodes[1:4]]
    world.is_lost = lambda source, target: away in (source, target)
    second = with_nodes(FIRST, [0, 1, 2, 3])
    order(world, second, to=others[0])
    world.advance(200_000)
    order(world, harmless(second), to=others[0])
    world.advance(200_000)
    world.is_lost = lambda _source, _target: False
    node = world.nodes[away]
    node.ask_for_next_epoch(world.now_us)
    world.advance(200_000)
    carried = [move.carried for move in node.moved if move.carried is not None]
    assert node.configuration.epoch == 3
    assert [bool(each.joined) for each in carried] == [True, False]
    slots = node.node.slots
    moves = [(move.before, each.joined) for move, each in zip(node.moved, carried, strict=True)]
    assert still_joining(moves, slots) == [(FIRST, carried[0].joined)]
    # After a restart, these shards still count as joined, unless the record notes their recovery.
    chain = [FIRST, second, node.configuration]
    assert unrecovered_joins(chain, slots.recovering, away, lambda _before: False) == [(FIRST, carried[0].joined)]
    assert unrecovered_joins(chain, slots.recovering, away, lambda before: before == FIRST) == []
    # A change of the number of shards makes all nodes start empty, so nobody is left to ask.
    anew = amend.successor_of(node.configuration, shards=2 * FIRST.shards)
    assert unrecovered_joins([*chain, anew], slots.recovering, away, lambda _before: False) == []
    assert to_ask([(FIRST, carried[0].joined)], second) == [(FIRST, carried[0].joined), (second, carried[0].joined)]
    assert to_ask([(FIRST, carried[0].joined)], FIRST) == [(FIRST, carried[0].joined)]
    one, *rest = carried[0].joined
    again = [*moves, (second, rest)]
    assert still_joining(again, slots) == [(FIRST, (one,)), (second, tuple(rest))]
    slots.activate(slots.shards[one])
    assert still_joining(moves, slots) == [(FIRST, tuple(rest))]
    # If two recoveries ask for the same shards, both end when one of them has found the entries.
    recoveries = [Recovery(node.node, world.now_us, first_id=1, joined=rest, before=x) for x in (FIRST, second)]
    for recovery in recoveries:
        recovery.wake(world.now_us)
        assert recovery.outbox
        assert not recovery.finished
    for number in rest:
        slots.activate(slots.shards[number])
    assert all(recovery.finished for recovery in recoveries)


def test_a_draft_says_if_leaving_nodes_have_to_stay_up() -> None:
    """Before administrators sign a change, they are told if a leaving node has to stay up.

    If fewer than q members stay and a leaving node stops too soon, the joining nodes wait for ever.
    """
    at_once = changes(with_nodes(FIRST, [0, 1, 2, 7, 8]), FIRST)
    assert any("keep leaving nodes up until" in line for line in at_once)
    assert not any("keep leaving nodes up until" in line for line in changes(with_nodes(FIRST, [0, 1, 2, 3, 7]), FIRST))
    assert not any("keep leaving nodes up until" in line for line in changes(harmless(), FIRST))


def test_a_client_keeps_asking_for_history_after_it_moves() -> None:
    """A client that moves on before it knows the earlier configurations continues to ask for them.

    Otherwise it could not check any entry of the first epoch, and would read nothing.
    """
    world = World()
    second = harmless(FIRST)
    late = Person(world, "w1", second)
    assert late.core.epoch_watcher.lacks_history
    late.core.epoch_watcher.ask_for_next_epoch(world.now_us)
    core = move_to_epoch(late.core, [harmless(second)], world.now_us)
    assert core.epoch_watcher.lacks_history
    assert core.epoch_watcher.deadline_us is not None


def test_a_client_that_has_the_history_asks_for_it_no_longer_while_a_node_is_silent() -> None:
    """The question goes on until all nodes have answered, and each answer would have all configurations."""
    world = World()
    core = Person(world, "w1", harmless(FIRST)).core
    watcher = core.epoch_watcher
    watcher.ask_for_next_epoch(world.now_us)
    assert {request.history for _, request in core.outbox} == {True}
    core.outbox.clear()
    watcher.known = [FIRST]
    watcher.wake(watcher.deadline_us)
    assert {request.history for _, request in core.outbox} == {False}
