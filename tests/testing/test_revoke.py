"""A local cluster revokes writers, and names them in its history."""

import asyncio

import pytest

from quorumcache import Misuse, PermissionDenied, SyncClient, Unavailable
from quorumcache.testing import LocalCluster, local


@pytest.mark.parametrize("byzantine", [{}, dict.fromkeys(range(4), "honest")], ids=["plain", "as if live"])
async def test_a_revocation_drops_only_the_values_that_the_writer_signed_last(byzantine):
    async with LocalCluster(writers=["ada", "eve"], byzantine=byzantine, tls=False) as cluster:
        ada, eve = await cluster.client("ada"), await cluster.client("eve")
        await ada.set_many({"own": b"1", "touched": b"2"})
        await eve.touch("touched", 600)
        await ada.siblings("text").write(b"honest")
        await eve.siblings("text", merge=max).update(lambda text: text)
        for each in (ada, eve):
            await each.counter("visits").add()
        with pytest.raises(Misuse, match="to_thread"):
            cluster.revoke("eve")
        with pytest.raises(Misuse, match="no writer 'zoe'"):
            await asyncio.to_thread(cluster.revoke, "zoe")
        for _ in range(2):
            await asyncio.to_thread(cluster.revoke, "eve")
        assert cluster.configuration.epoch == 2
        assert await ada.get_many(["own", "touched"]) == {"own": b"1"}
        assert (await ada.counter("visits").value(), await ada.siblings("text").values()) == (1, [])
        with pytest.raises(PermissionDenied):
            await eve.set("own", b"0")
    with pytest.raises(Misuse, match="running"):
        cluster.revoke("ada")


@pytest.mark.thorough
def test_a_live_cluster_revokes_while_a_node_is_down(monkeypatch):
    with LocalCluster(live=True, writers=["ada", "eve"]) as cluster:
        ada, eve = cluster.sync_client("ada"), cluster.sync_client("eve")
        ada.set("a", b"1")
        eve.set("e", b"2")
        assert list(cluster.history().ops.writer_name) == ["ada", "eve"]
        with SyncClient(cluster.signed, key=cluster.writers["eve"]) as unrecorded:
            unrecorded.set("e", b"3")
        assert ada.get("e") == b"3"
        assert "the writer eve never wrote" in str(cluster.history().verdict)
        assert cluster.history().ops.writer_name.iloc[-1] == ""

        cluster.inject("kill n0; kill n1")
        with monkeypatch.context() as patch:
            patch.setattr(local, "REVOKE_S_MAX", 0.5)
            with pytest.raises(Unavailable, match="revoke"):
                cluster.revoke("eve")
        cluster.inject("heal n1")
        cluster.revoke("eve")
        assert "s: revoke eve" in str(cluster.history())
        cluster.inject("heal; kill n2")
        assert cluster.sync_client("ada").get_many(["a", "e"]) == {"a": b"1"}
