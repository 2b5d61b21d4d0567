"""A write whose caller has left passes only what cannot stand for a later write (§4, write 8)."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found
from quorumcache.core.client.pending_write import PendingWrite, StampRange
from quorumcache.core.client.write.abandoned import floors_to_pass
from quorumcache.core.model import DELETE, PUT, SALT_BYTES
from tests.core.client.test_conditions import deliver, held_commits, look, with_value, write_if
from tests.support.cluster import Client, Cluster, configuration_of, slot
from tests.support.steps import S, finish, value_of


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


def abandon(client: Client, kind: int, called_us: int) -> None:
    """Begin a write of the key "a" whose caller has left."""
    client.core.tickets.has_left = lambda token: token == "left"
    client.core.write(slot("a"), kind, b"early" if kind == PUT else b"", 0, "left", called_us=called_us)
    client.cluster.advance(S // 2)


@pytest.mark.parametrize(("is_load", "wanted"), [(True, b"early"), (False, b"changed")])
def test_an_abandoned_put_waits_for_the_promise_of_a_rival(is_load: bool, wanted: bytes) -> None:
    early, rival = with_value(cluster := Cluster())
    called_us = cluster.now_us
    cluster.advance(S)
    write_if(rival, look(rival, is_load=is_load))
    commits = held_commits(rival)
    abandon(early, PUT, called_us)
    assert value_of(early, "a") == b"old"
    deliver(rival, commits)
    cluster.advance(S)
    assert value_of(early, "a") == wanted


def test_an_abandoned_deletion_does_not_wait_for_a_dead_rival() -> None:
    early, rival = with_value(cluster := Cluster())
    called_us = cluster.now_us
    cluster.advance(S)
    write_if(rival, look(rival))
    held_commits(rival)
    abandon(early, DELETE, called_us)
    assert not isinstance(early.get("a"), Found)


def test_an_abandoned_deletion_removes_an_earlier_value_whose_stamp_is_ahead() -> None:
    early, other = with_value(cluster := Cluster())
    ahead_us = cluster.now_us + cluster.configuration.max_skew_us * 3 // 4
    other.core.write(slot("a"), PUT, b"ahead", 0, token := object(), stamp_range=StampRange(ahead_us, ahead_us))
    finish(other, token)
    assert value_of(other, "a") == b"ahead"
    abandon(early, DELETE, cluster.now_us)
    assert not isinstance(other.get("a"), Found)


@pytest.mark.parametrize("code", [m.BELOW_FLOOR, m.RESERVED])
def test_one_node_cannot_lift_an_abandoned_deletion_to_the_present(code: int) -> None:
    core = (cluster := Cluster()).client().core
    now_us, write = cluster.now_us, PendingWrite(slot("a"), DELETE, b"", 0, b"", [])
    claim = m.Refusal(0, code, now_us)
    assert floors_to_pass(core, write, [claim], now_us) == [now_us - cluster.configuration.max_skew_us]
    assert floors_to_pass(core, write, [claim] * 2, now_us) == [now_us] * 2
