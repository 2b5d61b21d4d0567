"""A spot check never names a correct node. tests/e2e/test_every_lie.py has the liars."""

from pathlib import Path

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.ops.spot_check import spot_check
from quorumcache.testing import LocalCluster
from tests.support.changing_cluster import Load, live


async def test_load_evictions_and_earlier_epochs_make_no_node_look_bad(tmp_path: Path) -> None:
    quiet = (NamespaceInfo("quiet"), NamespaceInfo("exact", "exact"), NamespaceInfo("fast", mode="primary"))
    spaces = (NamespaceInfo("default"), NamespaceInfo("maps", "map"), *quiet)
    async with (
        live(tmp_path, namespaces=spaces, is_new=True) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"]) as client,
    ):
        for space in quiet:
            await client.within(space.name).set("k", b"v")
        await client.map_("m").set("a", b"v")
        await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
        slots = cluster.members()[0].node.slots
        slots.drop(next(slot for slot in slots.current if b"quiet" in slot))
        async with Load(client, client, pause_s=0.01):
            found = await spot_check(cluster.configuration, cluster.founded.reader, timeout_s=10)
        assert found.keys_count >= 4
        assert not found.problems


async def test_a_namespace_that_strangers_cannot_read_is_only_checked_with_a_key() -> None:
    spaces = [NamespaceInfo("closed", readers=("*",))]
    async with LocalCluster(tls=False, namespaces=spaces, byzantine={1: "forged-value"}) as cluster:
        await (await cluster.client(namespace="closed")).set("k", b"v")
        found = await spot_check(cluster.configuration, None, timeout_s=10)
        assert (found.unreadable, found.problems) == (["closed"], [])
        found = await spot_check(cluster.configuration, cluster.writers["default"], timeout_s=10)
        assert [x.node for x in found.problems] == ["n1"]
