"""A version vector has one time for each client object, so the siblings of one client need rising times (§6)."""

from quorumcache.core.client.outcome import Written
from quorumcache.core.model import PUT, stamp_time
from quorumcache.core.types.base import field_slot
from tests.support.cluster import key_of
from tests.support.fields import base_slot, cluster_of
from tests.support.steps import finish


def test_the_times_of_siblings_rise_while_their_generation_is_ahead_of_the_clock() -> None:
    cluster, base, times_us = cluster_of(), base_slot("siblings"), []
    for node in cluster.nodes.values():
        node.slots.floors.raise_plain(node.slots.shard(base), cluster.now_us + 900_000)
    client = cluster.client()
    for number in range(3):
        client.core.write(field_slot(base, key_of("w1").public + bytes([number]) * 8), PUT, b"v", 0, number)
        outcome = finish(client, number)
        assert isinstance(outcome, Written)
        times_us.append(stamp_time(outcome.stamp))
    assert times_us == sorted(set(times_us))
