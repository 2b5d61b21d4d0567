"""A portable proof of one write."""

from quorumcache.core.client.outcome import Found
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.model import Entry
from quorumcache.files.proof import make_proof
from tests.support.cluster import Cluster, key_of

ADMIN = key_of("admin")


def signed_of(cluster: Cluster) -> SignedConfiguration:
    unsigned = SignedConfiguration(cluster.configuration)
    return SignedConfiguration(cluster.configuration, ((ADMIN.public, ADMIN.sign(unsigned.signed_message)),))


def entry_of(cluster: Cluster, key: str = "k", value: bytes = b"value") -> Entry:
    client = cluster.client()
    for other in "abc":  # Write a batch of four, so that the entry has a Merkle path.
        client.write(other, b"other")
    client.write(key, value)
    client.run()
    found = client.get(key, full=True)
    assert isinstance(found, Found)
    assert found.entry is not None
    return found.entry


CLUSTER = Cluster()
SIGNED = signed_of(CLUSTER)
ENTRY = entry_of(CLUSTER)
PROOF = make_proof([ENTRY], [SIGNED])
