"""Loaders replace a value that their client cannot decrypt, whatever its size."""

from quorumcache import DataKeys, ReadThrough
from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster


async def test_a_loader_replaces_a_large_value_of_a_removed_data_key():
    async def load(*_):
        return b"new"

    async with LocalCluster(namespaces=[NamespaceInfo("private", encryption="client")]) as cluster:
        old, new = [await cluster.client(namespace="private", data_keys=DataKeys.generate()) for _ in range(2)]
        for key in "ab":
            await old.set(key, bytes(1_100_000))
        assert await new.get_or_set("a", load) == b"new"
        async with ReadThrough(new, load) as rows:
            assert await rows.get_many(["b", "c"]) == {"b": b"new", "c": b"new"}
        assert await new.get_many(["a", "b"]) == {"a": b"new", "b": b"new"}
