"""An unchanged Django site keeps its cache, cached views and sessions in the gateway.

All of it works on the default databases. On databases without compare-and-set, some calls raise an error.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from redis.exceptions import ResponseError

from quorumcache.client import Client
from quorumcache.gateway.redis import RedisGateway
from tests.support.redis_gateway import PLAIN, WITH_EXACT, serving

pytestmark = pytest.mark.asyncio(loop_scope="module")
SPACES = WITH_EXACT
_calls: list[None] = []


async def test_a_site(gateway: RedisGateway, client: Client) -> None:
    async with serving(client, databases=PLAIN) as plain:
        # A process can only have one set of Django settings.
        await asyncio.to_thread(_set_up, gateway.port, plain.port)
        await asyncio.to_thread(_cache, "default")
        await asyncio.to_thread(_cache, "plain")
        await asyncio.to_thread(_counting)
        await asyncio.to_thread(_refused)
        await asyncio.to_thread(_sessions)


def _set_up(port: int, plain_port: int) -> None:
    import django
    from django.conf import settings

    backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "KEY_PREFIX": "app"}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        CACHES={
            "default": {**backend, "LOCATION": f"redis://127.0.0.1:{port}"},
            "plain": {**backend, "LOCATION": f"redis://127.0.0.1:{plain_port}/1"},
        },
        INSTALLED_APPS=["django.contrib.sessions"],
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="for tests",
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        USE_TZ=True,
    )
    django.setup()


def _cache(alias: str) -> None:
    """Check the calls that need no compare-and-set, and cached views."""
    from django.core.cache import caches
    from django.test import Client as Browser

    cache = caches[alias]
    cache.set("k", {"a": [1, 2]}, timeout=60)
    assert cache.get("k") == {"a": [1, 2]}
    assert cache.get("nothing", "default") == "default"
    assert cache.set_many({"a": 1, "b": "two"}, timeout=60) == []
    assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": "two"}
    assert cache.set_many({"c": 3}, timeout=None) == []
    assert (cache.has_key("a"), "nothing" in cache) == (True, False)
    assert (cache.delete("k"), cache.delete("k")) == (True, False)
    cache.delete_many(["a", "b"])
    assert cache.get_many(["a", "b", "c"]) == {"c": 3}
    browser, before = Browser(), len(_calls)
    first, second = browser.get(f"/cached/{alias}/"), browser.get(f"/cached/{alias}/")
    assert first.content == second.content == b"call %d" % (before + 1)
    cache.clear()
    assert cache.get("c") is None
    assert browser.get(f"/cached/{alias}/").content == b"call %d" % (before + 2)


def _counting() -> None:
    from django.core.cache import cache

    assert (cache.add("n", 1, timeout=60), cache.add("n", 2)) == (True, False)
    assert (cache.incr("n"), cache.incr("n", 10), cache.decr("n"), cache.get("n")) == (2, 12, 11, 11)
    assert (cache.touch("n", 100), cache.touch("n", None), cache.touch("nothing", 100)) == (True, True, False)
    assert (cache.get_or_set("new", lambda: "first"), cache.get_or_set("new", "second")) == ("first", "first")
    with pytest.raises(ValueError, match="not found"):
        cache.incr("nothing")
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(lambda _: cache.incr("n"), range(12))) == list(range(12, 24))


def _refused() -> None:
    from django.core.cache import caches

    plain = caches["plain"]
    plain.set("c", 3)
    for attempt in (lambda: plain.add("k", 1), lambda: plain.incr("c"), lambda: plain.touch("c", 10)):
        with pytest.raises(ResponseError, match="needs compare-and-set"):
            attempt()


def _sessions() -> None:
    from django.test import Client as Browser

    ada, bob = Browser(), Browser()
    assert [ada.get("/visits/").content for _ in range(3)] == [b"1", b"2", b"3"]
    assert bob.get("/visits/").content == b"1"
    key = ada.cookies["sessionid"].value
    # A login also gives the session a new key.
    assert ada.get("/renew/").content == b"3"
    assert ada.cookies["sessionid"].value != key
    assert ada.get("/visits/").content == b"4"
    assert ada.get("/leave/").content == b"gone"
    assert (ada.get("/visits/").content, bob.get("/visits/").content) == (b"1", b"2")


def _urls() -> list[Any]:
    from django.http import HttpRequest, HttpResponse
    from django.urls import path
    from django.views.decorators.cache import cache_page

    def cached(request: HttpRequest) -> HttpResponse:
        _calls.append(None)
        return HttpResponse(f"call {len(_calls)}")

    def visits(request: HttpRequest) -> HttpResponse:
        request.session["visits"] = request.session.get("visits", 0) + 1
        return HttpResponse(str(request.session["visits"]))

    def renew(request: HttpRequest) -> HttpResponse:
        request.session.cycle_key()
        return HttpResponse(str(request.session["visits"]))

    def leave(request: HttpRequest) -> HttpResponse:
        request.session.flush()
        return HttpResponse("gone")

    pages = [path(f"cached/{alias}/", cache_page(60, cache=alias)(cached)) for alias in ("default", "plain")]
    return [*pages, path("visits/", visits), path("renew/", renew), path("leave/", leave)]


def __getattr__(name: str) -> Any:
    # Django reads this name from ROOT_URLCONF. The pages can only be made after Django is configured.
    if name == "urlpatterns":
        return _urls()
    raise AttributeError(name)
