"""§10: The queues of entries that a node forwards are bounded."""

import pytest

from quorumcache.core.config import NamespaceInfo
from quorumcache.core.node import forwarding
from tests.support.cluster import Cluster, configuration_of, slot


def test_a_full_queue_leaves_the_oldest_to_anti_entropy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarding, "FORWARD_QUEUE_MAX", 3)
    configuration = configuration_of(namespaces=(NamespaceInfo("test", mode="primary"),))
    cluster = Cluster(configuration=configuration)
    client = cluster.client()
    node = cluster.nodes[configuration.order_of_shard(configuration.shard_of(slot("k")))[0]]
    for i in range(5):
        node.forwarding.note(slot(f"k{i}"), range(4), cluster.now_us)
    assert node.forwarding.left_count == 6
    assert client.set("k", b"v")


@pytest.mark.parametrize(("size_bytes", "is_left"), [(100, False), (100_000, True)], ids=["small", "large"])
def test_only_a_small_batch_is_repeated_without_end(size_bytes: int, is_left: bool) -> None:
    configuration = configuration_of(namespaces=(NamespaceInfo("test", mode="primary"),))
    cluster = Cluster(configuration=configuration)
    first, silent, *_ = configuration.order_of_shard(configuration.shard_of(slot("k")))
    assert cluster.client().set("k", bytes(size_bytes))
    sender = forwarding.Forwarding(cluster.nodes[first])
    sender.note(slot("k"), [silent], 0)
    for second in range(60):
        sender.wake(second * 1_000_000)
    assert sender.is_idle == is_left, f"{len(sender.outbox)} requests were sent"
    assert sender.left_count == is_left
    assert not any(sender.is_wanted(request.id) for _, request in sender.outbox[:-1])
