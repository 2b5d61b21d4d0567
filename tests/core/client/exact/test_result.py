"""The read of a slot before or after a proposal."""

from quorumcache.core.client.exact.result import EntryRead
from quorumcache.core.model import slot_of
from tests.support.exact import exact_configuration
from tests.support.membership import Person, World


def test_a_read_that_fails_early_reports_the_present_time() -> None:
    """The slot's next operation begins at that time. A time in the future would give it negative round trips."""
    core, slot, ended_us = Person(World(exact_configuration())).core, slot_of(b"any", b"key"), []
    EntryRead(core, core.configuration.group_of(slot), slot, 5_000_000, 0, lambda *end: ended_us.append(end[-1]))
    for node in (0, 1):
        core.unanswered(node, [core.outbox[-1][1].id], "a node", 1_000)
    assert ended_us == [1_000]
