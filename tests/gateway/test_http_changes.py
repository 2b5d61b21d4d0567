"""Repeated HTTP requests, and namespaces that come while the gateway runs."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp

from quorumcache import Client
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.gateway import idempotency
from quorumcache.gateway.http import HttpGateway
from quorumcache.testing import LocalCluster
from tests.support.changing_cluster import live


@asynccontextmanager
async def asking(client):
    """Yield a function that sends a request to a gateway, and returns its status."""

    async def ask(method, path, body, key=None):
        headers = {} if key is None else {"Idempotency-Key": key}
        async with http.request(method, f"/v1/{path}", data=body, headers=headers) as response:
            return response.status

    await (gateway := HttpGateway(client, host="127.0.0.1", port=0)).start()
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{gateway.port}") as http:
            yield ask
    finally:
        await gateway.stop()


async def test_a_repeated_write_takes_effect_once():
    async with LocalCluster(f=0, tls=False) as cluster, asking(client := await cluster.client()) as ask:
        assert [await ask("PATCH", "counters/k", body, "a") for body in "x112"] == [400, 204, 204, 422]
        assert [await ask("PATCH", "counters/other", "1", key) for key in ('"a"', "")] == [422, 400]
        assert [await ask("PUT", "default/k", body, body) for body in "121"] == [204] * 3
        assert (await client.counter("k").value(), await client.get("k")) == (1, b"2")


async def test_an_addition_that_may_have_counted_is_never_repeated():
    async with (
        LocalCluster(f=0, tls=False, byzantine={0: "silent"}) as cluster,
        asking(await cluster.client(call_timeout=1)) as ask,
    ):
        add, put = ("PATCH", "counters/k", "1", "a"), ("PUT", "default/k", "1", "b")
        assert sorted(await asyncio.gather(ask(*add), ask(*add), ask(*put))) == [409, 504, 504]
        await cluster.make_byzantine(0, "honest")
        await asyncio.sleep(6)
        assert (await ask(*add), await ask(*put)) == (504, 204)


async def test_a_full_gateway_forgets_no_recent_key(monkeypatch):
    monkeypatch.setattr(idempotency, "RECEIPTS_MAX", 1)
    async with LocalCluster(f=0, tls=False) as cluster, asking(await cluster.client()) as ask:
        assert [await ask("PUT", "default/k", "1", key) for key in "aba"] == [204, 503, 204]
        monkeypatch.setattr(idempotency, "RECEIPT_S_MIN", 0)
        assert await ask("PUT", "default/k", "1", "b") == 204


async def test_an_idle_gateway_serves_a_namespace_that_was_added(tmp_path):
    async with (
        live(tmp_path) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"]) as client,
        asking(client) as ask,
    ):
        assert await ask("PATCH", "likes/k", "1") == 400
        await cluster.change(amend.add_namespace(cluster.configuration, NamespaceInfo("likes", "counter")))
        assert await ask("PATCH", "likes/k", "1") == 204
