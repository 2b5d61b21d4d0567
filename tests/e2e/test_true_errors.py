"""Errors name the cause that an operator has to fix."""

import asyncio
import time

import pytest

from quorumcache import DeadlineExceeded, OutcomeUnknown, QuorumCacheError
from quorumcache.core.config import NamespaceInfo
from quorumcache.redis_store.errors import error_reply_of
from quorumcache.storage import NotStored, SqliteStorage
from quorumcache.testing import LocalCluster

SPACES = [NamespaceInfo("exact", type="exact"), NamespaceInfo("fast", mode="primary")]


@pytest.mark.parametrize("namespace", ["default", "exact", "fast"])
async def test_a_write_after_all_clocks_were_set_back_says_what_to_do(
    namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LocalCluster(f=0, tls=False, namespaces=SPACES) as cluster:
        await (client := await cluster.client(namespace=namespace)).set("key", b"old")
        await cluster.kill(0)
        with monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda real=time.time_ns: real() - 3600 * 10**9)
            await cluster.restart(0)
            with pytest.raises(QuorumCacheError, match=r"client's clock.*set back.*restart this program"):
                await client.set("other", b"new")
            await (await cluster.client(namespace=namespace)).set("other", b"new")


@pytest.mark.parametrize("namespace", ["default", "exact"])
async def test_a_full_disk_is_not_called_full_memory(namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise NotStored("the disk is full")

    async with LocalCluster(f=0, tls=False, namespaces=SPACES, storage="sqlite", op_time=1.0) as cluster:
        client = await cluster.client(namespace=namespace)
        monkeypatch.setattr(SqliteStorage, "write", refuse)
        monkeypatch.setattr(SqliteStorage, "probe", refuse)
        with pytest.raises(QuorumCacheError, match="disk") as caught:
            await client.set("key", b"value")
    assert "memory" not in str(error_reply_of(caught.value))


async def test_a_write_beside_a_liar_names_the_node_that_did_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(tls=False, op_time=2, namespaces=SPACES, byzantine={3: "lying-floor"}) as cluster:
        await (client := await cluster.client(namespace="exact")).set("key", b"old")
        late = asyncio.ensure_future(asyncio.sleep(3))
        monkeypatch.setattr(cluster.node(2), "stored", lambda *_: late.done() or asyncio.shield(late))
        with pytest.raises(OutcomeUnknown, match="n2 did not answer; n3 accepts only"):
            await client.set("other", b"new")
        await late


@pytest.mark.parametrize("is_blocking", [False, True])
def test_an_error_after_a_short_call_timeout_names_the_liar_and_the_silent_node(is_blocking: bool) -> None:
    with LocalCluster(live=True, tls=False) as cluster:
        client = cluster.sync_client() if is_blocking else cluster.run(cluster.client())
        wait = (lambda result: result) if is_blocking else cluster.run
        wait(client.set("key", b"old"))
        cluster.inject("let n1 lie forged-value; pause n2")
        with pytest.raises(DeadlineExceeded, match=r"; n1 sent an invalid answer; n2 did not answer$"):
            wait(client.namespace(call_timeout=0.4).get("key"))
        cluster.inject("pause n3")
        with pytest.raises(OutcomeUnknown, match=r"; n2, n3 did not answer: .* keeps trying for up to"):
            wait(client.namespace(call_timeout=0.4).set("key", b"new"))
        with pytest.raises(DeadlineExceeded, match=r"; n2, n3 did not answer$"):
            wait(client.namespace(call_timeout=0.4).scan())
        cluster.inject("heal")
