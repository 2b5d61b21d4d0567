"""§4, read 2e: while one node recovers, a read waits for a late node instead of missing a stored key."""

import pytest

from quorumcache.core.client.outcome import Found, Missed, Outcome
from tests.core.client.reads import S
from tests.support.cluster import Client, slot
from tests.support.fields import base_slot, cluster_of, put, slot_at

pytestmark = pytest.mark.parametrize("wanted", [slot("k"), base_slot("map"), slot_at("map", b"f")], ids=repr)


def begin_read(wanted: bytes, empty: tuple[int, ...] = (0,)) -> Client:
    """Store the keys, restart the `empty` nodes, and begin a read that node 3 does not answer."""
    cluster = cluster_of()
    client = cluster.client()
    client.write("k", b"v")
    put(client, "map", b"f", b"v")
    cluster.advance(S)
    for node in empty:
        cluster.start(node)
    cluster.down = {3}
    client.core.read(wanted, "read")
    return client


def outcome_after(client: Client, time_us: int) -> Outcome | None:
    client.cluster.advance(time_us)
    return client.outcomes.get("read")


def test_a_node_that_is_a_second_late_still_counts(wanted: bytes) -> None:
    client = begin_read(wanted)
    assert outcome_after(client, S) is None
    client.cluster.down = set()
    assert isinstance(outcome_after(client, S), Found)


def test_the_wait_ends_before_op_time(wanted: bytes) -> None:
    assert outcome_after(begin_read(wanted), 3 * S) == Missed(0)


def test_an_unreachable_node_is_not_waited_for(wanted: bytes) -> None:
    client = begin_read(wanted)
    client.core.reachable(3, False)
    assert outcome_after(client, S) == Missed(0)


def test_a_miss_that_enough_nodes_vouch_for_does_not_wait(wanted: bytes) -> None:
    client = begin_read(wanted, empty=())
    for node in (0, 1):
        slots = client.cluster.nodes[node].slots
        slots.drop(slots.place_of(wanted))
    assert outcome_after(client, S) == Missed(2)


def test_recovering_nodes_do_not_vouch_against_a_shown_entry(wanted: bytes) -> None:
    assert outcome_after(begin_read(wanted, empty=(0, 1)), 3 * S) == Missed(0)
