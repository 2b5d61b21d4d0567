"""Further namespaces, limits and rights refuse no call without need."""

import pytest

from quorumcache import InvalidValue, PermissionDenied
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo, RightInfo
from quorumcache.core.node.handlers.admission import reading_denial
from quorumcache.core.types.pages import CLIENT_PAGE_PREFIX
from quorumcache.driver.listing import scan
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


@pytest.mark.parametrize("kind", ["register", "exact"])
async def test_the_right_to_a_prefix_includes_its_large_values_and_no_others(kind):
    space, right = (
        NamespaceInfo("files", kind, readers=("a",), writers=("a",)),
        RightInfo(("b",), "files", ("read",), "b/"),
    )
    async with LocalCluster(f=0, tls=False, writers=list("abc"), namespaces=[space], rights=[right]) as cluster:
        (a, b, c), large = [await cluster.client(name, namespace="files") for name in "abc"], bytes(range(256)) * 5000
        await a.set_many({"b/report": large, "secret": large})
        assert await b.get("b/report") == large
        for call in (b.get("secret"), b.scan(CLIENT_PAGE_PREFIX), anext(b.watch(CLIENT_PAGE_PREFIX))):
            with pytest.raises(PermissionDenied):
                await call
        page = a._operations.slot((await scan(a._operations, CLIENT_PAGE_PREFIX, 1, None)).keys[0])
        request, node = m.ReadFull(1, cluster.configuration.digest, [page]), cluster.node(0).node
        assert [bool(reading_denial(node, request, key)) for key in (b.writer, c.writer, b"")] == [False, True, True]
