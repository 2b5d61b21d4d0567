"""More than f nodes lose their memory. Exact keys stay blocked until administrators accept the loss."""

import pytest

from quorumcache.core.client.outcome import Failed
from quorumcache.core.config import amend
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.errors import ConfigurationError
from tests.support.exact import exact_configuration, lock_slot, plus
from tests.support.exact_epochs import ask, value
from tests.support.membership import Person, World, harmless, order

FIRST = exact_configuration()


def lose_memory(world: World, numbers: list[int]) -> None:
    for number in numbers:
        world.start(FIRST.nodes[number].key, FIRST, started_us=world.now_us)


def recover(world: World) -> None:
    """Let all nodes ask each other for a minute."""
    recoveries = [ExactRecovery(each.node, world.now_us, first_id=1) for each in world.nodes.values()]
    for _ in range(60):
        world.now_us += 1_000_000
        for recovery in recoveries:
            recovery.wake(world.now_us)
            while recovery.outbox:
                (peer,), request = recovery.outbox.pop()
                if reply := world.ask(recovery.node.key, FIRST.nodes[peer].key, request):
                    recovery.receive(peer, reply, world.now_us)


@pytest.mark.parametrize(("lost", "gone"), [([1, 2], []), ([1, 2, 3], []), ([2], [3])])
def test_a_blocked_key_continues_with_its_value_only_after_the_loss_is_accepted(
    lost: list[int], gone: list[int]
) -> None:
    world = World(FIRST)
    person = Person(world)
    assert value(ask(person, plus())) == b"1"
    lose_memory(world, lost)
    for number in gone:
        del world.nodes[FIRST.nodes[number].key]
    order(world, harmless(FIRST))
    world.advance(100_000)
    recover(world)
    failed = ask(person, plus())
    assert isinstance(failed, Failed)
    assert gone or "see quorumcache status" in failed.detail
    order(world, amend.accept_loss(harmless(FIRST)))
    world.advance(100_000)
    recover(world)
    assert value(ask(person, plus())) == b"2"


def test_an_accepted_loss_does_not_cover_a_later_one() -> None:
    world = World(FIRST)
    ask(Person(world), plus())
    order(world, amend.accept_loss(FIRST))
    world.advance(100_000)
    lose_memory(world, [2, 3])
    recover(world)
    order(world, harmless(amend.accept_loss(FIRST)))
    world.advance(100_000)
    recover(world)
    assert world.epochs() == [3] * 4
    assert [each.node.slots.instances.doubtful for each in world.nodes.values()][2:] == [{lock_slot()}] * 2


def test_a_loss_cannot_be_accepted_in_advance() -> None:
    with pytest.raises(ConfigurationError, match="loss_accepted_epoch"):
        amend.successor_of(FIRST, loss_accepted_epoch=3)
