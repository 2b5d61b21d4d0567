"""A valid configuration as a document, and keys for it."""

from hashlib import blake2b
from typing import Any


def key(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=32).digest()


def document(nodes: int = 4, **changes: Any) -> dict[str, Any]:
    return {
        "cluster_id": "test",
        "f": 1,
        "admins": [key("admin a").hex(), key("admin b").hex(), key("admin c").hex()],
        "admins_needed": 2,
        "nodes": [
            {"name": f"n{i}", "key": key(f"node {i}").hex(), "address": f"127.0.0.1:{7001 + i}"} for i in range(nodes)
        ],
        "writers": [
            {"name": "alice", "key": key("alice").hex()},
            {"name": "bob", "key": key("bob").hex(), "status": "retired"},
            {"name": "carol", "key": key("carol").hex(), "status": "revoked"},
            {"name": "dave", "key": key("dave").hex(), "status": "active"},
        ],
        "namespaces": [
            {"name": "default"},
            {"name": "private", "writers": ["dave", "carol"], "value_bytes_max": 100, "ttl_s_max": 60},
            {"name": "closed", "type": "set", "writers": []},
        ],
        **changes,
    }
