"""Scopes in the backends, and the middlewares of Django, Flask and ASGI (docs/python/scopes.md)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import fastapi
import flask
import flask_caching
import httpx
import pytest

from quorumcache.core.client.outcome import UNAVAILABLE, Failed
from quorumcache.driver.namespace import scope_memory
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.scope import context_without_scope
from quorumcache.errors import Misuse, Unavailable
from quorumcache.frameworks import asgi
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import DeferringScopeMiddleware, QuorumCache, ScopeMiddleware
from quorumcache.frameworks.flask import scope_requests
from quorumcache.testing import LocalCluster

REQUEST = SimpleNamespace(path="/")


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """A cluster whose clients refuse the key `refused`, and take a while for each deferred write."""
    write_values = Operations.write_values

    async def slowly(operations: Operations, writes: list[Any], *rest: Any) -> Any:
        await asyncio.sleep(0.05)
        if any(b"refused" in slot for slot, _ in writes):
            return [Failed(UNAVAILABLE, "no room")] * len(writes)
        return await write_values(operations, writes, *rest)

    monkeypatch.setattr(Operations, "write_values", slowly)
    monkeypatch.setattr(scope_memory, "AGE_US_MAX", 600_000_000)
    async with LocalCluster(f=0, tls=False, op_time=30.0) as cluster:
        yield cluster
        await asyncio.to_thread(close_all)


def _options(cluster: LocalCluster, **more: Any) -> dict[str, Any]:
    return {"cluster": cluster.signed, "key": cluster.writers["default"]} | more


def _alias(cluster: LocalCluster, **more: Any) -> QuorumCache:
    return QuorumCache("", {"OPTIONS": _options(cluster, **more)})


def elsewhere(call: Any, *given: Any) -> Any:
    return context_without_scope().run(call, *given)


async def test_one_scope_covers_all_aliases(cluster: LocalCluster) -> None:
    cache, same, exact = _alias(cluster), _alias(cluster, timeout=60), _alias(cluster, namespace="exact")
    barriers = [
        cache.barrier,
        lambda: exact.add("n", 1),
        lambda: exact.incr("n"),
        lambda: same.touch("n"),
        lambda: same.delete("n"),
        lambda: same.delete_many(["n"]),
        lambda: same.keys("*"),
        lambda: exact.lock("job").acquire(),
    ]

    def work() -> None:
        for number, barrier in enumerate(barriers):
            with exact.scope(defer_writes=True):
                before = cache.get("theirs")
                elsewhere(cache.set, "theirs", number)
                cache.set("own", number)
                assert (cache.get("theirs"), cache.has_key("own"), cache.get_or_set("own", list)) == (before, 1, number)
                barrier()
                assert (cache.get("theirs"), elsewhere(same.get, "own")) == (number, number)
        with cache.scope(defer_writes=True):
            for number in range(4):
                (cache, same)[number % 2].set("k", number)
                assert cache.get("k") == same.get("k") == number

    await asyncio.to_thread(work)


async def test_only_an_alias_that_ignores_outages_hides_its_deferred_errors(cluster: LocalCluster) -> None:
    cache, lenient = _alias(cluster), _alias(cluster, ignore_exceptions=True)
    async with cache.scope(defer_writes=True):
        await lenient.aset("refused", 1)
        assert (await cache.aadd("a", 1), await cache.aget("refused")) == (True, None)
        await cache.aset("refused", 1)
        with pytest.raises(Unavailable, match="no room"):
            await lenient.aadd("b", 1)
        await cache.abarrier()


async def test_the_middlewares_of_django_wait_before_the_response(cluster: LocalCluster) -> None:
    cache = _alias(cluster)

    def view(key: str) -> Any:
        return lambda request: cache.set(key, 1) or elsewhere(cache.get, key)

    async def async_view(request: Any) -> Any:
        await cache.aset("async", 1)
        return await cache.aget("async")

    assert await asyncio.to_thread(ScopeMiddleware(view("awaited")), REQUEST) == 1
    await asyncio.to_thread(DeferringScopeMiddleware(view("deferred")), REQUEST)
    assert await DeferringScopeMiddleware(async_view)(REQUEST) == 1
    assert await cache.aget_many(["deferred", "async"]) == {"deferred": 1, "async": 1}
    with pytest.raises(Unavailable, match="no room"):
        await asyncio.to_thread(DeferringScopeMiddleware(view("refused")), REQUEST)


async def test_flask_waits_before_the_response(cluster: LocalCluster) -> None:
    app = flask.Flask("site")
    settings = {"CACHE_TYPE": "quorumcache.frameworks.flask.QuorumCache", "CACHE_OPTIONS": _options(cluster)}
    cache = flask_caching.Cache(app, config=settings)
    scope_requests(app, defer_writes=True)
    app.add_url_rule("/<key>", "page", lambda key: cache.set(key, "value") and cache.get(key))

    def work() -> None:
        assert (app.test_client().get("/k").text, cache.get("k")) == ("value", "value")
        assert app.test_client().get("/refused").status_code == 500

    await asyncio.to_thread(work)


async def test_an_asgi_scope_ends_before_the_response_begins(cluster: LocalCluster) -> None:
    app, cache, seen = fastapi.FastAPI(), await cluster.client(), []
    app.add_middleware(asgi.ScopeMiddleware, cache=cache, defer_writes=True)

    async def afterwards(key: str) -> None:
        seen.append(await asyncio.create_task(cache.get(key), context=context_without_scope()))

    @app.get("/{key}")
    async def page(key: str, tasks: fastapi.BackgroundTasks) -> None:
        await cache.set(key, b"1")
        tasks.add_task(afterwards, key)

    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://site.invalid") as browser:
        assert [(await browser.get(path)).status_code for path in ("/k", "/refused")] == [200, 500]
    assert seen == [b"1"]
    with pytest.raises(Misuse, match="give the middleware a Client"):
        asgi.ScopeMiddleware(app, None)
