"""Unchanged cache libraries work with the gateway's default databases.

On databases without compare-and-set, some calls raise an error. test_django.py covers Django.
"""

import asyncio
import threading
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from redis.exceptions import ResponseError

from quorumcache.client import Client
from quorumcache.gateway.redis import RedisGateway
from tests.support.redis_gateway import PLAIN, WITH_EXACT, serving

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.filterwarnings("ignore:Call to deprecated:DeprecationWarning"),
]
SPACES = WITH_EXACT
NEEDS = "needs compare-and-set"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def plain(client: Client) -> AsyncIterator[RedisGateway]:
    async with serving(client, databases=PLAIN) as gateway:
        yield gateway


async def test_flask_caching(gateway: RedisGateway, plain: RedisGateway) -> None:
    await asyncio.to_thread(_flask, gateway.port, True)
    await asyncio.to_thread(_flask, plain.port, False)


def _flask(port: int, is_exact: bool) -> None:
    from flask import Flask
    from flask_caching import Cache

    app = Flask(__name__)
    url = f"redis://127.0.0.1:{port}/2"
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url, "CACHE_KEY_PREFIX": "flask:"})
    made: list[int] = []

    @app.route("/")
    @cache.cached(timeout=60)
    def page() -> str:
        made.append(1)
        return f"page {len(made)}"

    @cache.memoize(60)
    def double(number: int) -> int:
        made.append(number)
        return 2 * number

    browser = app.test_client()
    assert browser.get("/").data == browser.get("/").data == b"page 1"
    with app.app_context():
        assert (double(4), double(4), made) == (8, 8, [1, 4])
        cache.delete_memoized(double, 4)
        assert (double(4), made) == (8, [1, 4, 4])
        assert cache.set("k", [1], timeout=60)
        assert (cache.get("k"), cache.has("k"), cache.get("nothing")) == ([1], True, None)
        assert cache.set_many({"a": 1, "b": 2})
        assert cache.get_many("a", "b", "c") == [1, 2, None]
        assert cache.delete("k")
        assert cache.delete_many("a")
        if is_exact:
            assert (cache.add("n", 1), cache.add("n", 2), cache.get("n")) == (True, False, 1)
        else:
            with pytest.raises(ResponseError, match=NEEDS):
                cache.add("n", 1)
        assert cache.clear()
        assert cache.get("b") is None
        assert browser.get("/").data == b"page 4"


async def test_aiocache(gateway: RedisGateway, plain: RedisGateway) -> None:
    await _aiocache(gateway.port, True)
    await _aiocache(plain.port, False)


async def _aiocache(port: int, is_exact: bool) -> None:
    from aiocache import Cache, cached
    from aiocache.serializers import PickleSerializer

    options = {"endpoint": "127.0.0.1", "port": port, "db": 3, "namespace": "aio"}
    async with Cache(Cache.REDIS, serializer=PickleSerializer(), **options) as cache:
        assert await cache.set("k", {"a": 1}, ttl=60)
        assert await cache.set("f", 1, ttl=60.5)
        assert (await cache.get("k"), await cache.get("nothing"), await cache.exists("k")) == ({"a": 1}, None, True)
        assert await cache.multi_set([("a", 1), ("b", 2)], ttl=60)
        assert await cache.multi_set([("c", 3)])
        assert await cache.multi_get(["a", "b", "c", "d"]) == [1, 2, 3, None]
        assert 0 < await cache.raw("ttl", "aio:a") <= 60
        assert await cache.delete("k") == 1
        if is_exact:
            assert await cache.add("n", 1) is True
            with pytest.raises(ValueError, match="already exists"):
                await cache.add("n", 2)
            assert (await cache.increment("new"), await cache.increment("new", 4)) == (1, 5)
            assert (await cache.expire("c", 10), await cache.expire("nothing", 10)) == (True, False)
        else:
            for attempt in (lambda: cache.add("n", 1), lambda: cache.expire("c", 10)):
                with pytest.raises(ResponseError, match=NEEDS):
                    await attempt()
            with pytest.raises(TypeError):  # aiocache raises this for any error of INCRBY.
                await cache.increment("c")
        assert await cache.clear(namespace="aio")
        assert await cache.get("a") is None

    made: list[int] = []

    @cached(ttl=60, cache=Cache.REDIS, serializer=PickleSerializer(), **options)
    async def double(number: int) -> int:
        made.append(number)
        return 2 * number

    assert (await double(4), await double(4), made) == (8, 8, [4])
    await double.cache.close()


async def test_dogpile(gateway: RedisGateway, plain: RedisGateway) -> None:
    await asyncio.to_thread(_dogpile, gateway.port, True)
    await asyncio.to_thread(_dogpile, plain.port, False)


def _dogpile(port: int, is_exact: bool) -> None:
    from dogpile.cache import make_region
    from dogpile.cache.api import NO_VALUE

    region = make_region().configure(
        "dogpile.cache.redis",
        expiration_time=60,
        arguments={"host": "127.0.0.1", "port": port, "db": 4, "redis_expiration_time": 90},
    )
    made: list[int] = []

    @region.cache_on_arguments()
    def double(number: int) -> int:
        made.append(number)
        return 2 * number

    assert (double(4), double(4), made) == (8, 8, [4])
    double.invalidate(4)
    assert (double(4), made) == (8, [4, 4])
    region.set_multi({"a": 1, "b": 2})
    assert region.get_multi(["a", "b", "c"]) == [1, 2, NO_VALUE]
    region.delete("a")
    assert region.get("a") is NO_VALUE
    region.delete_multi(["b"])
    assert region.get("b") is NO_VALUE
    region.backend.writer_client.close()

    locking = make_region().configure(
        "dogpile.cache.redis",
        arguments={"host": "127.0.0.1", "port": port, "db": 4, "distributed_lock": True, "thread_local_lock": False},
    )
    if not is_exact:
        with pytest.raises(ResponseError, match=NEEDS):
            locking.get_or_create("locked", lambda: 1)
    else:
        # One caller makes the value, and the others wait for it.
        callers = [
            threading.Thread(target=locking.get_or_create, args=("locked", lambda: made.append(0))) for _ in "123"
        ]
        made.clear()
        for caller in callers:
            caller.start()
        for caller in callers:
            caller.join()
        assert made == [0]
    locking.backend.writer_client.close()
