"""§3, prepare rules 1 and 7: a writer's limits also hold in exact namespaces, mode primary and fields."""

import dataclasses

import pytest

from quorumcache.core.client.outcome import NO_PERMISSION, UNKNOWN, Decided, Failed, Written
from quorumcache.core.config import Configuration, Limits, NamespaceInfo, WriterInfo
from quorumcache.core.model import PUT, slot_of
from tests.support import exact, fields
from tests.support.cluster import Client, Cluster, configuration_of, key_of
from tests.support.steps import S, finish


def cluster_of(limits: Limits, *spaces: NamespaceInfo) -> Cluster:
    writers = tuple(WriterInfo(w, key_of(w).public, limits=limits if w == "w1" else Limits()) for w in ("w1", "w2"))
    configuration: Configuration = configuration_of(namespaces=(NamespaceInfo("test"), *spaces), shards=1)
    return Cluster(configuration=dataclasses.replace(configuration, writers=writers))


def all_of(cluster: Cluster, client: Client, tokens: list[object], within_us: int = 6 * S) -> list[object]:
    for _ in range(within_us // 10_000):
        client.run()
        if all(token in client.outcomes for token in tokens):
            break
        cluster.advance(10_000)
    return [client.outcomes[token] for token in tokens]


@pytest.mark.parametrize("together", [True, False])
def test_keys_of_exact_namespaces_count(together: bool) -> None:
    """Keys in exact namespaces count towards the writer's limit, even while nodes have only voted for them."""
    cluster = cluster_of(Limits(keys_max=5), NamespaceInfo("locks", "exact"))
    client = cluster.client("w1")
    outcomes: list[object] = []
    for number in range(12):
        tokens = [exact.ask(client, exact.put(b"v"), f"k{number}")]
        outcomes += tokens if together else [finish(client, tokens[0])]
    if together:
        outcomes = all_of(cluster, client, outcomes)
    assert sum(isinstance(outcome, Decided) for outcome in outcomes) == 5
    failed = [outcome for outcome in outcomes if isinstance(outcome, Failed)]
    assert len(failed) == 7
    if not together:
        assert {outcome.kind for outcome in failed} == {NO_PERMISSION}
        assert "the writer w1 is at its limit of 5 keys" in failed[0].detail
    assert all(len(node.slots.current) == 5 for node in cluster.nodes.values())
    # Overwriting needs no room, and deleting makes room.
    assert isinstance(finish(client, exact.ask(client, exact.put(b"again"), "k0")), Decided)
    assert isinstance(finish(client, exact.ask(client, exact.delete(), "k0")), Decided)
    assert isinstance(finish(client, exact.ask(client, exact.put(b"v"), "new")), Decided)
    # The limit is shared with other namespaces.
    client.core.write(slot_of(b"test", b"k"), PUT, b"v", 0, "plain")
    assert isinstance(finish(client, "plain"), Failed)


def test_votes_that_came_to_nothing_are_forgotten() -> None:
    cluster = cluster_of(Limits(keys_max=1), NamespaceInfo("locks", "exact"))
    client = cluster.client("w1")
    exact.ask(client, exact.put(b"v"))
    for _ in range(2):  # The read and the votes.
        for node, request in client.take():
            client.deliver(node, request)
    cluster.clients.clear()  # The client dies here.
    other = cluster.client("w1")
    for _ in range(12):
        cluster.advance(S)
        for node in cluster.nodes.values():
            node.tick(cluster.now_us)
    assert isinstance(finish(other, exact.ask(other, exact.put(b"v"), "other")), Decided)


@pytest.mark.parametrize("mode", ["exact", "primary"])
def test_a_rate_limit_delays_writes_without_failing_them_in_every_mode(mode: str) -> None:
    space = NamespaceInfo("locks", "exact") if mode == "exact" else NamespaceInfo("fast", mode="primary")
    cluster = cluster_of(Limits(writes_per_s=5), space)
    client = cluster.client("w1")
    began_us = cluster.now_us
    for number in range(11):
        if mode == "exact":
            token: object = exact.ask(client, exact.put(b"%d" % number))
        else:
            token = number
            client.core.write(slot_of(b"fast", b"k"), PUT, b"%d" % number, 0, token)
        assert isinstance(finish(client, token), Decided | Written)
    assert cluster.now_us - began_us >= S, "5 writes at once and 6 more at 5 a second take over a second"


def test_a_write_that_times_out_at_the_rate_limit_names_the_limit() -> None:
    cluster = cluster_of(Limits(writes_per_s=1), NamespaceInfo("fast", mode="primary"))
    client = cluster.client("w1")
    for number in range(20):
        client.core.write(slot_of(b"fast", b"%d" % number), PUT, b"v", 0, number)
    last = all_of(cluster, client, list(range(20)))[-1]
    assert isinstance(last, Failed)
    assert last.kind == UNKNOWN
    assert "the writer w1 is at its limit of 1 writes a second" in last.detail


@pytest.mark.parametrize(
    ("kind", "limits"),
    [("test", Limits(keys_max=1)), ("test", Limits(bytes_max=200)), ("map", Limits(keys_max=1, fields_max=1))],
)
def test_a_write_that_is_proposed_again_counts_once_towards_the_limit(kind: str, limits: Limits) -> None:
    """A write that is proposed again does not use up its writer's limit twice.

    Two nodes promise the first attempt. The third node has restarted and refuses it because of its floor, and the
    fourth is silent. So the client needs a second attempt with a higher stamp.
    """
    cluster = cluster_of(limits, NamespaceInfo("map", "map"))
    cluster.start(2)
    cluster.down.add(3)
    client = cluster.client("w1")
    token = client.write("k", b"v") if kind == "test" else fields.put(client, kind, b"f", b"v")
    assert isinstance(finish(client, token), Written)


def test_fields_of_a_key_that_is_denied_do_not_count() -> None:
    """If the base of a key is denied, its fields are not promised. Such promises would count for half a minute."""
    cluster = cluster_of(Limits(fields_max=3, ttl_s_max=100), NamespaceInfo("map", "map"))
    client = cluster.client("w1")
    for number in range(5):
        denied = finish(client, fields.put(client, "map", b"f", b"v", key=f"denied {number}"))
        assert isinstance(denied, Failed)
        assert denied.kind == NO_PERMISSION
    assert not any(node.slots.promises for node in cluster.nodes.values())
