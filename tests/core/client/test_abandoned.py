"""A put whose caller has left passes a floor only if that cannot stand for a later deletion (§4, write 8)."""

import pytest

from quorumcache.core.client.outcome import Found
from quorumcache.core.model import PUT, SALT_BYTES
from tests.support.cluster import Cluster, configuration_of, slot
from tests.support.steps import S


@pytest.mark.parametrize(("deleted", "wanted"), [("key", None), ("other", b"new")])
def test_an_abandoned_put_meets_the_floor_of_a_reaped_tombstone(deleted: str, wanted: bytes | None) -> None:
    cluster = Cluster(configuration=configuration_of(1, shards=1))
    early, late = cluster.client("w1"), cluster.client("w2")
    early.set("key", b"old")
    cluster.advance(S)
    called_us = cluster.now_us
    cluster.advance(S)
    late.delete(deleted)
    cluster.advance(3 * S)
    for node in cluster.nodes.values():
        node.slots.drop(slot(deleted))
    early.core.tickets.has_left = lambda token: True
    early.core.write(slot("key"), PUT, b"new", 0, "token", called_us=called_us)
    cluster.advance(S)
    found = late.get("key")
    assert (found.salted[SALT_BYTES:] if isinstance(found, Found) else None) == wanted
