"""The conditions for a node to forget a key (§7, rule 6; §8, rules 5 and 11; §17, obsolete entries, rule 7)."""

from tests.core.node.upkeep.exact.test_obsolete_entries import Group as ExactGroup
from tests.core.node.upkeep.test_catch_up import Group, S
from tests.support.cluster import slot
from tests.support.exact import delete, put


def test_a_node_has_never_caught_up_on_writes_that_may_be_on_their_way() -> None:
    group = Group()
    shard, configuration = group.nodes[3].slots.shards[0], group.configuration
    for _ in range(15):
        group.live(1)
        assert shard.caught_up_us <= group.now_us - configuration.op_time_us - 2 * configuration.max_skew_us
    assert shard.caught_up_us > 0


def test_young_entries_do_not_hide_a_missed_write() -> None:
    group = Group()
    slots, first_us = group.nodes[3].slots, group.now_us
    for _ in range(20):
        group.down = {3}
        group.writer.set("busy", b"v")
        group.down = set()
        group.live(1)
    assert slots.shards[0].caught_up_us > first_us
    assert slot("busy") in slots.current


def test_a_young_entry_is_left_to_its_writer_if_the_node_keeps_an_older_one() -> None:
    group = Group()
    group.writer.set("busy", b"old")
    old = group.nodes[3].slots.digest_at(slot("busy"))
    for _ in range(10):
        group.down = {3}
        group.writer.set("busy", b"new")
        group.down = set()
        group.live(1)
    assert group.nodes[3].slots.digest_at(slot("busy")) == old


def test_a_recovering_peer_gives_no_evidence_against_a_key() -> None:
    group = Group()
    group.writer.set("kept", b"v")
    group.live(20)
    group.nodes[1].slots.drop(slot("kept"))
    group.start(0)
    group.nodes[3].suspects.add("leftover", slot("kept"))
    group.ask_questions(3)
    group.nodes[3].tick(group.now_us + S)
    assert slot("kept") in group.nodes[3].slots.current


def _with_tombstone_at_nearly_full_node() -> ExactGroup:
    """Return a group whose node 0 is nearly full, and has not compared its tombstone with any peer."""
    group = ExactGroup()
    group.live(3)
    assert group.change(put(bytes(80_000)), "large")
    assert group.change(put(b"v"))
    assert group.change(delete())
    group.nodes[0].slots.memory.bytes_max = 100_000
    group.down = {1, 2, 3}
    return group


def test_a_nearly_full_node_forgets_without_agreement() -> None:
    group = _with_tombstone_at_nearly_full_node()
    for _ in range(40):
        group.instances(0).isolation.contact(group.now_us)  # Its peers answer only pings.
        group.live(1)
    assert 0 not in group.holders()


def test_a_nearly_full_node_forgets_nothing_while_it_is_isolated() -> None:
    group = _with_tombstone_at_nearly_full_node()
    group.live(40)
    assert 0 in group.holders()
