"""Further namespaces, limits and rights refuse no call without need."""

import pytest

from quorumcache import InvalidValue
from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster


async def test_a_second_namespace_of_a_type_changes_nothing():
    spaces = [NamespaceInfo("maps", "map"), NamespaceInfo("carts", "map")]
    async with LocalCluster(tls=False, namespaces=spaces) as cluster:
        client = await cluster.client()
        await client.map_("k").set("a", b"1")
        assert [await client.namespace(name).map_("k").size() for name in ("maps", "carts")] == [1, 0]


@pytest.mark.parametrize("default_ttl", [None, "1d"])
async def test_only_a_call_that_may_create_a_key_needs_a_time_to_live(default_ttl):
    spaces = [NamespaceInfo(kind, kind, ttl_s_max=3600) for kind in ("counter", "set")]
    async with LocalCluster(tls=False, namespaces=spaces) as cluster:
        client = (await cluster.client()).namespace(ttl=default_ttl)
        await client.counter("k", ttl=60).add()
        await client.set_("k", ttl=60).add("a", "b")
        for key in ("k", "missing"):
            await client.set_(key).remove("a")
        assert (await client.counter_values(["k"]), await client.set_("k").members()) == ({"k": 1}, {"b"})
        assert not await client.set_("missing").exists()
        await client.counter("k").delete()
        with pytest.raises(InvalidValue, match="3600 s at most"):
            await client.counter("k").add()
