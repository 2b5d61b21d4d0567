"""Repeated HTTP requests, and namespaces that come while the gateway runs."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp

from quorumcache import Client
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.errors import OutcomeUnknown
from quorumcache.gateway import http_fields, idempotency
from quorumcache.gateway.http import HttpGateway
from quorumcache.testing import LocalCluster
from tests.support.changing_cluster import live
from tests.support.redis_gateway import Raw, serving, words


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


async def test_an_addition_counts_once_at_all_gateways_of_a_writer():
    async with LocalCluster(f=0, tls=False, writers=["a", "b"]) as cluster:
        client = await cluster.client("a")
        async with asking(client) as ask:
            assert [await ask("PATCH", "counters/k", body, "order") for body in ("x", "30")] == [400, 204]
        async with asking(await cluster.client("a")) as ask:
            assert [await ask("PATCH", "counters/k", body, "order") for body in ("31", "30")] == [422, 204]
        assert await client.counter("k").value() == 30
        async with asking(await cluster.client("b")) as ask:
            assert await ask("PATCH", "counters/k", "30", "order") == 204
        assert await client.counter("k").value() == 60
        assert [key async for key in client.namespace("exact").keys("")] == []
        async with serving(client) as gateway:
            await (redis := await Raw.open(gateway.port)).ask(words(b"KEYS", b"*"), b"*0\r\n")
            await redis.close()


async def test_an_addition_that_may_have_counted_is_never_repeated(monkeypatch):
    began, may_end = asyncio.Event(), asyncio.Event()

    async def unconfirmed(*arguments):
        began.set()
        await may_end.wait()
        raise OutcomeUnknown("not confirmed")

    async with (
        LocalCluster(f=0, tls=False) as cluster,
        asking(await cluster.client()) as ask,
        asking(await cluster.client()) as other,
    ):
        add, put = ("PATCH", "counters/k", "1", "a"), ("PUT", "maps/k?field=f", "1", "b")
        with monkeypatch.context() as patch:
            patch.setattr(http_fields, "write", unconfirmed)
            first = asyncio.create_task(ask(*add))
            await began.wait()
            assert (await ask(*add), await other(*add)) == (409, 504)
            may_end.set()
            assert (await first, await ask(*put)) == (504, 504)
        assert (await ask(*add), await other(*add), await ask(*put)) == (504, 504, 204)


async def test_an_addition_that_an_outage_has_refused_runs_at_any_gateway_afterwards():
    async with (
        LocalCluster(f=0, tls=False, byzantine={0: "silent"}) as cluster,
        asking(client := await cluster.client(call_timeout=1)) as ask,
        asking(await cluster.client()) as other,
    ):
        assert [await ask("PATCH", "counters/k", "1", key) for key in "ab"] == [503, 503]
        await cluster.make_byzantine(0, "honest")
        await asyncio.sleep(20)
        assert (await ask("PATCH", "counters/k", "1", "a"), await other("PATCH", "counters/k", "1", "b")) == (204, 204)
        assert await client.counter("k").value() == 2


async def test_an_addition_without_a_place_for_its_receipt_is_refused():
    counters = NamespaceInfo("counters", "counter")
    for spaces, status in (([counters], 400), ([counters, NamespaceInfo("exact", "exact", writers=())], 403)):
        async with LocalCluster(f=0, tls=False, namespaces=spaces) as cluster, asking(await cluster.client()) as ask:
            assert (await ask("PATCH", "counters/k", "1", "a"), await ask("PATCH", "counters/k", "1")) == (status, 204)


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
