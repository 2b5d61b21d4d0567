"""§2, "Entry": a running cluster returns a value with its proof, which anyone can verify offline."""

import pytest

from quorumcache.errors import InvalidValue
from quorumcache.files.proof import check_proof
from quorumcache.testing import LocalCluster


async def test_a_hit_comes_with_a_valid_proof_and_a_miss_without_one() -> None:
    async with LocalCluster(tls=False) as cluster, await cluster.client(serializer="str") as client:
        await client.set("k", "value")
        found = await client.get("k", with_proof=True)
        assert found is not None
        value, proof = found
        assert value == "value"
        proven = check_proof(proof, trusted_admins=cluster.configuration.admins)
        assert (proven.namespace, proven.key, proven.value, proven.writer) == ("default", b"k", b"value", "default")
        assert await client.get("nothing", with_proof=True) is None
        assert await client.get("nothing", "instead", with_proof=True) == "instead"


async def test_a_namespace_without_a_size_limit_has_the_limit_of_the_protocol() -> None:
    async with LocalCluster(value_bytes_max=0, tls=False) as cluster, await cluster.client() as client:
        await client.set("k", bytes(1 << 20))
        with pytest.raises(InvalidValue, match="67108864"):
            await client.set("k", bytes((64 << 20) + 1))
