"""Changes the group of an exact namespace, without sockets."""

from collections.abc import Sequence

from quorumcache.core.config import Configuration
from quorumcache.core.config.succession import valid_configurations
from quorumcache.core.node.lifecycle.membership import Membership
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.epoch_state import carry
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.wire.keys import verify
from tests.support.cluster import key_of
from tests.support.epoch_change import with_nodes
from tests.support.exact import add, exact_configuration, lock_slot
from tests.support.exact_epochs import dies_before_its_commit
from tests.support.membership import Memory, Person, World, order

FIRST = exact_configuration()
REPLACED = with_nodes(FIRST, [0, 1, 2, 7])
JOINER = key_of("node 7")


class Joining:
    """Node 7 replaces node 3, and asks the members of the old group."""

    def __init__(self, world: World, chain: Sequence[Configuration] = (FIRST, REPLACED)) -> None:
        *known, after = chain
        self.world, self.before = world, known[-1]
        info = after.node_by_key(JOINER.public)
        assert info is not None
        verifier = Verifier(verify, valid_configurations(after, known))
        self.node = Node(after, info.index, JOINER.sign, verifier, started_us=None)
        empty = Node(self.before, 0, JOINER.sign, verifier, started_us=None)
        carry(empty.slots, self.node.slots, JOINER.public, world.now_us, verifier.chain)

        def never(_configuration: Configuration, _verifier: Verifier) -> Node:
            raise AssertionError("the joining node must not move to another epoch")

        world.nodes[JOINER.public] = Membership(
            self.node, JOINER.sign, verify, Memory(), never, first_id=1, known=known
        )
        self.recovery = ExactRecovery(self.node, world.now_us, first_id=1, joined=(0,), before=self.before)

    @property
    def is_silent(self) -> bool:
        assert self.node.slots.instances is not None
        return self.node.slots.instances.is_silent(lock_slot())

    def hear(self, of: Sequence[int]) -> bool:
        """Let the node ask for reports, and the old members in `of` answer. Return whether its recovery has ended."""
        world, recovery = self.world, self.recovery
        for _ in range(3):
            world.now_us += 300_000
            recovery.wake(world.now_us)
            sent, recovery.outbox = recovery.outbox, []
            for peers, request in sent:
                for peer in peers:
                    reply = world.ask(JOINER.public, self.before.nodes[peer].key, request) if peer in of else None
                    if reply is not None:
                        recovery.receive(peer, reply, world.now_us)
        return recovery.finished


def moved(after: Configuration = REPLACED, *, locked: bool = True) -> World:
    """Return a cluster that has moved to its next epoch.

    If `locked`, a client died before that, and its header is locked at all nodes.
    """
    world = World(FIRST)
    if locked:
        dies_before_its_commit(world, Person(world, "w1"), add(b"dead"))
    order(world, after)
    world.advance(100_000)
    return world
