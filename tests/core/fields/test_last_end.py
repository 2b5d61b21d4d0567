"""An add or a touch that may have counted is not written again in a later generation (§6, writer 8)."""

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import (
    UNKNOWN,
    Failed,
    Missed,
    Outcome,
    Written,
)
from quorumcache.core.client.pending_write import FieldWrite
from quorumcache.core.model import PUT, header_expires_at, stamp_of
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.counter import encode_totals
from tests.core import transactions as tx
from tests.support import fields
from tests.support.cluster import Client, Cluster
from tests.support.steps import S, finish

Sent = list[tuple[int, m.Request]]


def add(client: Client, amount: int, field: int) -> object:
    slot = field_slot(fields.base_slot("counter"), client.core.writer + field.to_bytes(8))
    client.core.write(slot, PUT, b"", 0, token := object(), encode_totals(amount, 0))
    return token


def stalled_add(cluster: Cluster, slow: Client) -> tuple[object, Sent]:
    """Return the token of an add whose commit has reached two nodes, and the commits for the others."""
    return stalled(cluster, slow, add(slow, 100, 2))


def stalled(cluster: Cluster, slow: Client, token: object) -> tuple[object, Sent]:
    """Do the same for any write that `slow` has just begun."""
    while not isinstance((sent := slow.take())[0][1], m.Commit):
        for node, request in sent:
            slow.deliver(node, request)
    for node, request in sent:
        if node < 2:
            slow.deliver(node, request)
    cluster.clients.remove(slow)
    return token, [(node, request) for node, request in sent if node >= 2]


def tell(cluster: Cluster, node: int, **times_us: int) -> None:
    """Let `node` lie about the ends of keys."""
    cluster.lies[node] = lambda _, x: (
        replace(x, answers=[replace(each, **times_us) for each in x.answers]) if type(x) is m.ReadFullReply else x
    )


def resume(cluster: Cluster, slow: Client, token: object, commits: Sent) -> Outcome:
    cluster.clients.append(slow)
    for node, request in commits:
        slow.deliver(node, request)
    return tx.outcome_of(slow, token)


@pytest.mark.parametrize("begins_again", [False, True])
@pytest.mark.parametrize("creates", [False, True])
@pytest.mark.parametrize("hides", [False, True])
def test_an_add_that_was_seen_does_not_count_after_a_deletion(begins_again: bool, creates: bool, hides: bool) -> None:
    """With `hides`, the nearest node denies that there was a deletion."""
    cluster = fields.cluster_of()
    slow, other = cluster.client(), cluster.client("w2")
    if not creates:
        finish(slow, add(slow, 0, 1))
    cluster.advance(10_000)
    token, commits = stalled_add(cluster, slow)
    assert fields.value_of(other, "counter") == 100
    cluster.advance(10_000)
    finish(other, fields.delete_key(other, "counter"))
    cluster.advance(10_000)
    if begins_again:
        finish(other, add(other, 1, 3))
    if hides:
        tell(cluster, 0, ended_us=0, forgotten_us=0)
    assert isinstance(resume(cluster, slow, token, commits), Written)
    assert fields.value_of(other, "counter") == (1 if begins_again else None)


@pytest.mark.parametrize("lie", ["", "ended_us", "forgotten_us"])
def test_an_add_that_has_lost_a_race_of_creators_is_written_again(lie: str) -> None:
    """The nearest node may claim an end. The client then waits for the fourth answer."""
    cluster = fields.cluster_of()
    slow, other = cluster.client(), cluster.client("w2")
    token = add(slow, 100, 2)
    while not isinstance((commits := slow.take())[0][1], m.Commit):
        for node, request in commits:
            slow.deliver(node, request)
    cluster.clients.remove(slow)
    cluster.advance(S)
    assert isinstance(tx.outcome_of(other, add(other, 1, 3)), Written)
    if lie:
        tell(cluster, 0, **{lie: cluster.now_us})
    assert isinstance(resume(cluster, slow, token, commits), Written)
    assert fields.value_of(other, "counter") == 101


@pytest.mark.parametrize("how", ["restart", "eviction"])
def test_an_add_has_an_unknown_outcome_if_nodes_have_forgotten_the_deletion(how: str) -> None:
    cluster = fields.cluster_of()
    slow, other = cluster.client(), cluster.client("w2")
    token, commits = stalled_add(cluster, slow)
    assert fields.value_of(other, "counter") == 100
    cluster.advance(10_000)
    finish(other, fields.delete_key(other, "counter"))
    cluster.advance(10_000)
    for node in range(4 if how == "eviction" else 0):
        fields.evict_at(cluster, node, "counter")
    assert isinstance(tx.outcome_of(other, add(other, 1, 3)), Written)
    for node in cluster.nodes.values() if how == "restart" else ():
        node.slots.keys[fields.base_slot("counter")].ended_us = 0  # Storage does not keep it.
        node.slots.floors.resume(cluster.now_us)
    outcome = resume(cluster, slow, token, commits)
    assert isinstance(outcome, Failed), outcome
    assert (outcome.kind, fields.value_of(other, "counter")) == (UNKNOWN, 1)


def test_an_add_does_not_count_again_if_only_a_silent_node_knows_of_the_deletion() -> None:
    """n0 lies. n1 has the add, and gets the next generation without the deletion. n2 has missed the first one."""
    cluster = fields.cluster_of()
    slow, other = cluster.client(), cluster.client("w2")
    cluster.down = {2}
    token, commits = stalled_add(cluster, slow)
    assert fields.value_of(other, "counter") == 100
    cluster.advance(10_000)
    cluster.down = {1}
    finish(other, fields.delete_key(other, "counter"))
    cluster.advance(10_000)
    assert isinstance(tx.outcome_of(other, add(other, 1, 3)), Written)
    cluster.down = {3}
    assert fields.value_of(other, "counter") == 1
    for node in (0, 2):  # The answers of n2 are as if the deletion had not reached it.
        tell(cluster, node, ended_us=0, forgotten_us=0)
    assert isinstance(resume(cluster, slow, token, commits), Failed)
    assert fields.value_of(other, "counter") == 1


def ends_us(cluster: Cluster) -> set[int]:
    """Return the expiry times of the counter at all nodes."""
    base = fields.base_slot("counter")
    return {header_expires_at(node.slots.keys[base].base.header) for node in cluster.nodes.values()}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_time_to_live_that_has_ended_a_key_does_not_end_the_next_one(is_deleted: bool) -> None:
    cluster = fields.cluster_of()
    slow, other = cluster.client(), cluster.client("w2")
    finish(slow, add(slow, 100, 1))
    cluster.advance(10_000)
    slow.core.write(fields.base_slot("counter"), PUT, b"", end_us := cluster.now_us + S, "touch")
    token, commits = stalled(cluster, slow, "touch")
    assert fields.value_of(other, "counter") == 100
    assert end_us in ends_us(cluster)
    cluster.advance(10_000 if is_deleted else 2 * S)
    if is_deleted:
        finish(other, fields.delete_key(other, "counter"))
    assert isinstance(tx.outcome_of(other, add(other, 1, 3)), Written)
    assert resume(cluster, slow, token, commits) == Missed(cluster.configuration.q)
    assert (ends_us(cluster), fields.value_of(other, "counter")) == ({0}, 1)


def test_a_time_to_live_is_written_again_if_its_generation_has_lost_a_race() -> None:
    """A change of epoch queues the touch again."""
    cluster = fields.cluster_of()
    slow, other = cluster.client(), cluster.client("w2")
    lost = stamp_of(cluster.now_us + S, slow.core.writer, 1)
    cluster.advance(2 * S)
    finish(other, add(other, 1, 3))
    touch = FieldWrite(fields.base_slot("counter"), PUT, b"", end_us := cluster.now_us + 60 * S, b"", ["touch"], 0)
    touch.committed = lost
    slow.core.enqueue(touch)
    assert isinstance(tx.outcome_of(slow, "touch"), Written)
    assert ends_us(cluster) == {end_us}
