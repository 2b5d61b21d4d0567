"""Writes of one slot that wait behind each other (§4, write 6)."""

import pytest

from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN
from quorumcache.core.client.pending_write import FieldWrite, PendingWrite
from quorumcache.core.model import DELETE, PUT, STAMP_BYTES
from quorumcache.core.types.base import base_slot_of
from tests.support.fields import cluster_of, slot_at, value_of
from tests.support.steps import finish


def test_a_put_of_a_field_replaces_its_removal_when_both_move_to_the_next_epoch() -> None:
    """`move_to_epoch` queues the open writes with `enqueue`. The newest one has to win, as it does with `write`."""
    client = cluster_of().client()
    slot = slot_at("map", b"name")
    client.core.enqueue(FieldWrite(slot, DELETE, b"", 0, b"", ["removal"], 0))
    client.core.enqueue(FieldWrite(slot, PUT, b"new", 0, b"", ["put"], 0))
    assert finish(client, "put") == client.outcomes["removal"]
    assert value_of(client, "map") == {b"name": b"new"}


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize(("past", "kind"), [("", UNAVAILABLE), ("committed", UNKNOWN), ("sent", UNKNOWN)])
def test_a_closed_client_calls_only_unsent_writes_safe_to_repeat(past: str, kind: str, is_replaced: bool) -> None:
    """A write returns to the queue when its generation or its epoch ends. Readers may have seen it by then."""
    cluster, slot = cluster_of(), base_slot_of(slot_at("map", b"name"))
    core, write = cluster.client().core, FieldWrite(slot, PUT, b"", 0, b"", ["first"], 0)
    write.committed, write.was_sent = bytes(STAMP_BYTES * (past == "committed")), past == "sent"
    core.enqueue(write)
    if is_replaced:
        core.enqueue(PendingWrite(slot, DELETE, b"", 0, b"", ["second"]))
    core.abandon(cluster.now_us)
    assert dict(core.done)["first"].kind == kind
