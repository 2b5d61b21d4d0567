"""The core simulator's client builds the context of siblings as the library does (§6, read 8)."""

from types import SimpleNamespace

from quorumcache.core.client.outcome import Found
from quorumcache.core.types.siblings import Siblings
from sim.protocol.world.field_client import KeyedClient
from tests.core.fields.test_hostile import base_entry
from tests.support.batches import Draft
from tests.support.fields import base_slot, cluster_of, slot_at


def test_a_context_gets_the_earlier_sibling_that_a_slow_read_has_missed():
    cluster = cluster_of()
    base = base_entry(cluster, cluster.now_us, of="siblings")
    draft = Draft(cluster.configuration, "w2")
    first, second = (
        (draft.put(slot_bytes=slot_at("siblings", b"%d" % at), at_us=cluster.now_us + at).entry(at - 1).header, b"")
        for at in (1, 2)
    )
    reads = []
    client = KeyedClient(SimpleNamespace(read=lambda _, token: reads.append(token)), None, b"", lambda take: take)
    client._take_context(base_slot("siblings"), Siblings(), Found(base.header, b"", entry=base, fields=[second]))
    assert not client._contexts
    reads.pop()(Found(base.header, b"", fields=[first, second]))
    assert client._contexts[base_slot("siblings")][1] == [second[0], first[0]]
