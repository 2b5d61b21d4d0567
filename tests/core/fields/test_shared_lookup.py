"""§6, writer 1: a read of the base proves a miss only for the writes that began before it."""

import pytest

from quorumcache.core.client.fields.generations import OnlyIn, only_if_present
from quorumcache.core.client.outcome import Written
from quorumcache.core.model import DELETE, PUT
from tests.support.fields import base_slot, cluster_of, delete_key, generation, put, slot_at
from tests.support.steps import finish


@pytest.mark.parametrize("what", ["removal", "touch", "touch of one generation"])
def test_a_write_finds_a_key_that_was_created_during_an_earlier_lookup(what: str) -> None:
    cluster = cluster_of()
    slow, creator = cluster.client("w1"), cluster.client("w2")
    if what == "touch of one generation":
        finish(creator, put(creator, "set", b"old"))
    slow.core.write(slot_at("set", b"other"), DELETE, b"", 0, "earlier", only_if_present)
    replies = [(node, cluster.answer(node, request)) for node, request in slow.take()]
    finish(creator, delete_key(creator, "set"))
    assert isinstance(finish(creator, put(creator, "set", b"member")), Written)
    details = b"" if what == "touch" else OnlyIn(generation(creator, "set"))
    cluster.now_us += 1000
    if what == "removal":
        slow.core.write(slot_at("set", b"member"), DELETE, b"", 0, "later", only_if_present)
    else:
        slow.core.write(base_slot("set"), PUT, b"", 0, "later", details)
    assert not slow.take()
    for node, reply in replies:
        assert reply is not None
        slow.core.receive(node, reply, cluster.now_us)
    assert isinstance(finish(slow, "later"), Written)
