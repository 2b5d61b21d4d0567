"""A node reports a shard that it has left in full, also before the shard's keys have left its slots (§9)."""

from quorumcache.core import messages as m
from quorumcache.core.model import header_slot
from tests.support.cluster import configuration_of, key_of, slot
from tests.support.epoch_change import with_nodes
from tests.support.membership import Person, World, order

FIRST = configuration_of(nodes=6, shards=8)
SECOND = with_nodes(FIRST, [0, 1, 2, 3, 6, 7, 8])
KEYS = [f"k{number}" for number in range(40)]
#: Node 0 leaves these shards.
LEFT = (2, 3)


def test_a_report_hands_over_its_shard_and_a_stranger_cannot_cause_that() -> None:
    world = World(FIRST)
    person = Person(world)
    for key in KEYS:
        person.set(key, b"v")
    order(world, SECOND)
    world.advance(100_000)
    own, joiner = key_of("node 0").public, key_of("node 7").public
    slots = world.nodes[own].node.slots
    for number in LEFT:
        request = m.Report(1, FIRST.digest, number, b"")
        assert isinstance(world.ask(b"", own, request), m.Reject)
        assert slots.departure is not None
        assert number in slots.departure.waiting
        reply = world.ask(joiner, own, request)
        assert isinstance(reply, m.ReportReply)
        expected = {slot(key) for key in KEYS if FIRST.shard_of(slot(key)) == number}
        assert {header_slot(entry.header) for entry in reply.entries} == expected != set()
        assert expected.isdisjoint(slots.current)
    assert slots.departure is None
