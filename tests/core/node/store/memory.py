"""Entries and a configuration with a quota, for tests of a node's memory."""

from quorumcache.core.config import NamespaceInfo
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.proofs.batch import Batch
from tests.support import craft
from tests.support.cluster import configuration_of

QUOTA = 1 << 16
NAMESPACES = (
    NamespaceInfo("test"),
    NamespaceInfo("small", quota_bytes=QUOTA),
    NamespaceInfo("large", quota_bytes=4 * QUOTA),
)
CONFIGURATION = configuration_of(shards=1, namespaces=NAMESPACES)


def stored_entry_of(crafted: craft.Crafted, batch: Batch | None = None, position: int = 0) -> StoredEntry:
    made = batch or Batch.of(craft.certificate(CONFIGURATION, [crafted]), b"", b"")
    return StoredEntry(crafted.digest, crafted.raw, crafted.salted, made, position, b"")
