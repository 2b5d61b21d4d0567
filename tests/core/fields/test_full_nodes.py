"""What a node takes beyond its share for merged data (§7b)."""

from itertools import count

from quorumcache.core.client.outcome import Failed, Written
from quorumcache.core.node.state import NodeLimits
from tests.core import transactions as tx
from tests.support import fields

SMALL = 3


def test_a_full_node_takes_the_removal_only_of_a_name_that_it_has() -> None:
    """The tombstone of another name frees nothing, and may stay as long as its key."""
    cluster = fields.cluster_of()
    small = cluster.start(SMALL, floor_us=0, limits=NodeLimits(bytes_max=100_000))
    client = cluster.client()
    for key in map(str, count()):
        assert isinstance(tx.outcome_of(client, fields.put(client, "map", b"a", key=key)), Written)
        if fields.base_slot("map", key) not in small.slots.keys:
            break
    cluster.down = {0}  # Each quorum now needs the small node.
    assert isinstance(tx.outcome_of(client, fields.remove(client, "map", b"a", "0")), Written)
    assert isinstance(tx.outcome_of(client, fields.remove(client, "map", b"b", "0")), Failed)
