"""Scopes in the backends, and the middlewares of Django, Flask and ASGI (docs/python/scopes.md)."""

import asyncio
import sys
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import fastapi
import flask
import flask_caching
import httpx
import pytest
from django.contrib.sessions.backends import cache as cached_sessions
from django.contrib.sessions.backends.base import UpdateError

from quorumcache.core.client.outcome import UNAVAILABLE, Failed
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.scopes import scope_memory
from quorumcache.driver.scopes.scope import SCOPE, context_without_scope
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
    app, cache = _flask_site(cluster)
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


@pytest.mark.parametrize("prefix", ["django.contrib.sessions.cache", "django.contrib.sessions.cached_db", "mine"])
async def test_a_repeated_read_of_a_session_notices_a_logout(
    cluster: LocalCluster, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Django reads a session again before it saves it. A site's own engine may have another prefix."""
    cache, session = _alias(cluster), f"{prefix}x7"
    engine = SimpleNamespace(SessionStore=SimpleNamespace(cache_key_prefix=prefix))
    monkeypatch.setitem(sys.modules, "engine", engine if prefix == "mine" else None)
    monkeypatch.setattr(
        "quorumcache.frameworks.django.settings",
        SimpleNamespace(configured=True, SECRET_KEY="s", SECRET_KEY_FALLBACKS=[], SESSION_ENGINE="engine"),
    )
    reads = [cache.get, cache.has_key, lambda key: cache.get_many([key]), lambda key: asyncio.run(cache.aget(key))]

    def work() -> None:
        for read in reads:
            cache.set_many({session: "ada", "menu": "tea"})
            with cache.scope(defer_writes=True):
                assert read(session)
                assert read("menu")
                elsewhere(cache.delete_many, [session, "menu"])
                assert (bool(read("menu")), bool(read(session))) == (True, False)

    await asyncio.to_thread(work)


async def test_django_saves_no_session_that_was_deleted_during_the_request(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = _alias(cluster)
    monkeypatch.setattr(cached_sessions.SessionStore, "__init__", lambda self: None)
    monkeypatch.setattr(cached_sessions.SessionStore, "get_expiry_age", lambda self: 600)
    session = cached_sessions.SessionStore()
    session._cache, session._session_key = cache, "0123456789"

    def request() -> None:
        cache.set(session.cache_key, {"user": "ada"})
        with cache.scope():
            assert session["user"] == "ada"
            elsewhere(cache.delete_many, [session.cache_key])
            session.save()

    with pytest.raises(UpdateError):
        await asyncio.to_thread(request)


async def test_a_deferred_write_to_one_cluster_does_not_replace_that_to_another(cluster: LocalCluster) -> None:
    async with LocalCluster(f=0, tls=False, op_time=30.0) as second:
        old, new = _alias(cluster), _alias(second)
        async with old.scope(defer_writes=True):
            for price in range(3):
                await old.aset("price", price)
                await new.aset("price", price + 10)
        assert (await old.aget("price"), await new.aget("price")) == (2, 12)
        await asyncio.to_thread(close_all)


def _flask_site(cluster: LocalCluster) -> tuple[flask.Flask, flask_caching.Cache]:
    app = flask.Flask("site")
    settings = {"CACHE_TYPE": "quorumcache.frameworks.flask.QuorumCache", "CACHE_OPTIONS": _options(cluster)}
    return app, flask_caching.Cache(app, config=settings)


@pytest.mark.parametrize("defers", [False, True])
async def test_memoize_does_not_undo_a_concurrent_delete_memoized(cluster: LocalCluster, defers: bool) -> None:
    """After a miss, Flask-Caching reads the function's version again, and writes it back."""
    (app, cache), roles = _flask_site(cluster), {"ada": "admin", "bob": "user"}

    @cache.memoize(600)
    def role(user: str) -> str:
        if user == "bob":
            roles["ada"] = "user"
            elsewhere(cache.delete_memoized, role)
        return roles[user]

    def work() -> str:
        assert role("ada") == "admin"
        with cache.cache.scope(defer_writes=defers):
            role("bob")
        return role("ada")

    with app.app_context():
        assert await asyncio.to_thread(work) == "user"


async def test_a_write_back_is_not_deferred(cluster: LocalCluster) -> None:
    """It could overtake a later logout, or a later `delete_memoized`."""
    django, memoizing, session = _alias(cluster), _flask_site(cluster)[1].cache, "django.contrib.sessions.cache7"
    writes = [
        (django, session, django.set),
        (django, session, lambda *given: asyncio.run(django.aset(*given))),
        (memoizing, "role_memver", memoizing.set),
        (memoizing, "role_memver", lambda *given: memoizing.set_many(dict([given]))),
    ]

    def work() -> None:
        for number, (cache, key, write) in enumerate(writes):
            with cache.scope(defer_writes=True):
                write(key, number)
                assert not SCOPE.get().memory.has_running
                assert elsewhere(cache.get, key) == number

    await asyncio.to_thread(work)


async def test_a_new_version_does_not_bring_back_a_deleted_value(cluster: LocalCluster) -> None:
    cache = _alias(cluster)

    def work() -> None:
        for move in (cache.incr_version, lambda key: asyncio.run(cache.aincr_version(key))):
            cache.set("menu", "tea")
            with cache.scope():
                assert cache.get("menu") == "tea"
                elsewhere(cache.delete_many, ["menu"])
                with pytest.raises(ValueError, match="not found"):
                    move("menu")

    await asyncio.to_thread(work)


async def test_the_failed_write_of_a_flask_session_reaches_the_handler_for_errors(cluster: LocalCluster) -> None:
    app, cache = _flask_site(cluster)
    app.secret_key, app.session_interface = "secret", flask.sessions.SecureCookieSessionInterface()
    app.session_interface.save_session = lambda *_: cache.set("refused", 1)
    dropped, closed = flask.redirect("/home"), []
    dropped.call_on_close(lambda: closed.append(dropped))
    app.add_url_rule("/", "login", lambda: dropped)
    app.register_error_handler(500, lambda error: (type(error.original_exception).__name__, 503))
    scope_requests(app, defer_writes=True)
    response = await asyncio.to_thread(app.test_client().get, "/")
    assert (response.status_code, response.text, closed) == (503, "Unavailable", [dropped])


async def test_flask_begins_no_response_before_the_writes_of_an_inner_middleware(cluster: LocalCluster) -> None:
    (app, cache), statuses = _flask_site(cluster), []
    app.wsgi_app = lambda environ, start: cache.set("refused", 1) and start("200 OK", [])
    scope_requests(app, defer_writes=True)
    with pytest.raises(Unavailable, match="no room"):
        await asyncio.to_thread(app, {}, lambda status, headers: statuses.append(status))
    assert statuses == []


@pytest.mark.parametrize("is_websocket", [False, True])
async def test_flask_sees_other_writes_in_a_websocket_and_after_a_barrier(
    cluster: LocalCluster, is_websocket: bool
) -> None:
    app, cache = _flask_site(cluster)
    scope_requests(app)

    @app.route("/", websocket=is_websocket)
    def view() -> list[str]:
        cache.get("role")
        elsewhere(cache.set, "role", "guest")
        before = cache.get("role")
        cache.cache.barrier()
        return [before, cache.get("role")]

    headers = {"Connection": "Upgrade", "Upgrade": "WebSocket"} if is_websocket else {}
    response = await asyncio.to_thread(app.test_client().get, "/", headers=headers)
    assert response.json == ["guest" if is_websocket else None, "guest"]


async def test_starlette_does_not_hide_a_failed_write_if_it_has_a_handler_for_it(cluster: LocalCluster) -> None:
    app, cache, done = fastapi.FastAPI(), await cluster.client(), []
    app.add_middleware(asgi.ScopeMiddleware, cache=cache, defer_writes=True)
    app.add_exception_handler(Unavailable, lambda request, error: fastapi.Response(status_code=503))

    @app.get("/")
    async def order(tasks: fastapi.BackgroundTasks) -> None:
        await cache.set("refused", b"1")
        tasks.add_task(done.append, "the mail")

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://site.invalid") as browser:
        with pytest.raises(Unavailable, match="no room"):
            await browser.get("/")
    assert done == []
