"""A node rejects a malformed slot before it looks up the slot's group."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from tests.support.cluster import START_US, Cluster, configuration_of, key_of


@pytest.mark.parametrize("asker", ["node 1", "w1", "w2"])
@pytest.mark.parametrize("slot", [b"", b"\xff" * 8, b"\x04test\x00"])
def test_a_malformed_slot_is_rejected_with_several_groups_and_a_list_of_readers(slot: bytes, asker: str) -> None:
    configuration = configuration_of(nodes=6, namespaces=(NamespaceInfo("test", readers=("w1",)),))
    node = Cluster(configuration=configuration).nodes[0]
    for request in (
        m.ReadFull(1, configuration.digest, [slot]),
        m.Get(1, configuration.digest, [slot]),
        m.Vote(1, configuration.digest, bytes(16), slot, bytes(16), bytes(64), bytes(48)),
    ):
        assert isinstance(node.handle(request, START_US, key_of(asker).public), m.Reject)
