"""Another writer cannot run code in a site (docs/reference/frameworks.md, "Values of other writers")."""

import asyncio
import os
import pickle
import threading
from collections.abc import AsyncIterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import flask
import flask_caching
import pytest

from quorumcache import Client, Misuse
from quorumcache.client.large_values.values import LargeValues
from quorumcache.core.config.amend import add_reader
from quorumcache.frameworks import site_pickles
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache
from quorumcache.frameworks.readability import Readability
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from tests.frameworks.test_plain_pickles import SESSION, pickle_that_makes
from tests.support.agents import LocalAgent


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(f=0, tls=False, op_time=30.0, writers=["web", "jobs", "partner"]) as cluster:
        yield cluster
        await asyncio.to_thread(close_all)


def django_of(cluster: LocalCluster, writer: str, **options: Any) -> QuorumCache:
    return QuorumCache("", {"OPTIONS": {"cluster": cluster.signed, "key": cluster.writers[writer], **options}})


def flask_of(cluster: LocalCluster, writer: str, **settings: Any) -> Any:
    return flask_with({"cluster": cluster.signed, "key": cluster.writers[writer]}, **settings)


def flask_with(options: dict[str, Any], **settings: Any) -> Any:
    app = flask.Flask(__name__)
    config = {"CACHE_TYPE": "quorumcache.frameworks.flask.QuorumCache", "CACHE_OPTIONS": options}
    cache = flask_caching.Cache(app, config=config)
    app.config.update(settings)
    return app.extensions["cache"][cache]


async def test_no_call_loads_the_objects_of_another_writer(
    cluster: LocalCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cache, partner = django_of(cluster, "web"), await cluster.client("partner")
    await partner.set("django::1:menu", pickle_that_makes(tmp_path / "ran") + bytes(32))
    assert await (await cluster.client("web")).touch("django::1:menu", 600)  # Now the site is the last signer.
    assert (await cache.aget("menu", "miss"), await cache.aget_many(["menu"])) == ("miss", {})
    with pytest.raises(ValueError, match="not found"):
        await cache.aincr("menu")
    assert cache.counts["values_foreign"] == 3
    assert await cache.aget_or_set("menu", lambda: Decimal(3)) == await cache.aget("menu") == Decimal(3)
    assert caplog.text.count("lacks this site's tag") == 1
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("namespace", ["default", "exact"])
@pytest.mark.parametrize("stored", [pickle.dumps(Decimal(1)) + bytes(32), b"no pickle"], ids=["foreign", "garbage"])
async def test_all_calls_take_an_unreadable_value_for_missing(
    cluster: LocalCluster, namespace: str, stored: bytes
) -> None:
    site = django_of(cluster, "web", namespace=namespace)
    app = flask_with({"cluster": cluster.signed, "key": cluster.writers["web"], "namespace": namespace})
    partner = await cluster.client("partner", namespace=namespace)
    calls = {
        "django::1:k": [(site.has_key, False), (site.ttl, 0), (site.touch, False), (site.delete, False)],
        "flask_cache_k": [(app.has, False), (app.delete, False), (app.inc, 1)],
    }
    for (key, pairs), cache in zip(calls.items(), (site, app), strict=True):
        for call, expected in [(cache.get, None), *pairs, (partial(cache.add, value=7), True)]:
            await partner.set(key, stored)
            assert await asyncio.to_thread(call, "k") == expected, call
        assert (await asyncio.to_thread(cache.add, "k", 8), await asyncio.to_thread(cache.get, "k")) == (False, 7)


class Row:
    """Like a value that asks the database when it is unpickled, it loads only in the thread that has stored it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _row_of_thread, (threading.get_ident(),)


def _row_of_thread(thread: int) -> Row:
    assert threading.get_ident() == thread
    return Row()


@pytest.mark.parametrize("namespace", ["default", "exact"])
async def test_all_calls_unpickle_in_their_callers_thread(cluster: LocalCluster, namespace: str) -> None:
    site = django_of(cluster, "web", namespace=namespace)

    def view() -> list[bool]:
        site.set("k", Row())
        return [site.has_key("k"), site.ttl("k") > 0, site.touch("k"), not site.add("k", 1), site.delete("k")]

    assert await asyncio.to_thread(view) == [True] * 5
    await site.aset("k", Row())
    assert (await site.ahas_key("k"), await site.atouch("k"), await site.aadd("k", 1)) == (True, True, False)
    assert await site.adelete("k")
    await asyncio.to_thread(site.set, "k", Row())
    assert (await site.ahas_key("k"), await site.atouch("k"), await site.aadd("k", 1)) == (False, False, True)


@pytest.mark.parametrize("namespace", ["default", "exact"])
async def test_has_key_and_ttl_neither_join_nor_unpickle_a_large_value(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, namespace: str
) -> None:
    site = django_of(cluster, "web", namespace=namespace)
    await site.aset("k", [Row(), os.urandom(3 << 20)], 100)  # No other thread can unpickle it.
    monkeypatch.delattr(LargeValues, "join")
    assert await asyncio.to_thread(lambda: (site.has_key("k"), 50 < site.ttl("k") <= 100)) == (True, True)
    assert await site.ahas_key("k")
    await site.adelete("k")
    assert not await site.ahas_key("k")


def test_an_add_that_has_stored_is_not_repeated_for_a_value_that_an_earlier_try_has_met() -> None:
    results = iter([True, False])
    readability = Readability(lambda data: False, if_missing=True)
    assert readability.run(lambda is_readable: is_readable(b"deleted meanwhile") and next(results))


async def test_a_text_as_the_earlier_secrets_is_one_secret(cluster: LocalCluster) -> None:
    site = flask_of(cluster, "web", SECRET_KEY="new", SECRET_KEY_FALLBACKS="old")
    for secret, expected in (("o", None), ("old", Decimal(1))):
        await asyncio.to_thread(flask_of(cluster, "partner", SECRET_KEY=secret).set, "k", Decimal(1))
        assert await asyncio.to_thread(site.get, "k") == expected


async def test_an_object_that_is_copied_to_another_key_is_a_miss(cluster: LocalCluster) -> None:
    cache, partner = django_of(cluster, "web"), await cluster.client("partner")
    await cache.aset("cheap", Decimal(3))
    await partner.set("django::1:dear", await partner.get("django::1:cheap"))
    assert await cache.aget_many(["cheap", "dear"]) == {"cheap": Decimal(3)}


async def test_a_function_gives_its_own_result_if_a_foreign_object_overtakes_it(cluster: LocalCluster) -> None:
    cache, other = django_of(cluster, "web"), django_of(cluster, "partner", serializer="pickle")

    def compute(key: str) -> Decimal:
        other.set(key, Decimal(1))
        return Decimal(5)

    assert await asyncio.to_thread(cache.get_or_set, "a", lambda: compute("a")) == Decimal(5)
    assert await cache.aget_or_set("b", lambda: asyncio.to_thread(compute, "b")) == Decimal(5)


async def test_services_share_objects_by_a_secret_a_fallback_or_a_writers_key(cluster: LocalCluster) -> None:
    await asyncio.to_thread(flask_of(cluster, "web", SECRET_KEY="old").set, "price", Decimal(3))
    readers = [
        flask_of(cluster, "jobs", SECRET_KEY="old"),
        flask_of(cluster, "jobs", SECRET_KEY="new", SECRET_KEY_FALLBACKS=["old"]),
        flask_of(cluster, "web"),
        flask_of(cluster, "jobs", SECRET_KEY="new"),
        flask_of(cluster, "jobs"),
    ]
    assert [await asyncio.to_thread(each.get, "price") for each in readers] == [Decimal(3)] * 3 + [None] * 2


async def test_stored_sessions_and_counters_need_no_tag(cluster: LocalCluster) -> None:
    cache, trusting = django_of(cluster, "web"), django_of(cluster, "web", serializer="pickle")
    await trusting.aset_many({"session": SESSION, "visits": 41, "price": Decimal(3)})
    assert (await cache.aget("session"), await cache.aincr("visits"), await cache.aget("price")) == (SESSION, 42, None)
    assert await trusting.aget_many(["visits", "price"]) == {"visits": 42, "price": Decimal(3)}


async def test_an_object_that_a_gateway_writes_with_the_only_writers_key_is_a_miss(tmp_path: Path) -> None:
    async with LocalCluster(f=0, tls=False, op_time=30.0) as cluster:
        cache, gateways_client = django_of(cluster, "default"), await cluster.client("default")
        await gateways_client.set("django::1:menu", pickle_that_makes(tmp_path / "ran"))
        await cache.aset("price", Decimal(3))
        assert await cache.aget_many(["menu", "price"]) == {"price": Decimal(3)}
        await asyncio.to_thread(close_all)
    assert not (tmp_path / "ran").exists()


async def test_a_read_only_key_makes_no_tag_because_many_programs_have_it(cluster: LocalCluster) -> None:
    key = SigningKey.generate()
    reader = Client(cluster._sign(add_reader(cluster.configuration, "read-only", key.public)), key=key)._operations
    stored = site_pickles.dump(b"price", Decimal(3), ["other site"], reader)
    assert site_pickles.load(b"price", stored, ["other site"], reader, "miss") == Decimal(3)
    assert site_pickles.load(b"price", stored, ["this site"], reader, "miss") == "miss"


async def test_a_worker_without_a_secret_refuses_objects_that_it_could_not_load(cluster: LocalCluster) -> None:
    agent = await LocalAgent(cluster, "web").start()
    bare, with_secret = (flask_with({"agent": agent.path}, SECRET_KEY=secret) for secret in (None, "secret"))
    with pytest.raises(Misuse, match="set SECRET_KEY"):
        await asyncio.to_thread(bare.set, "price", Decimal(3))
    for cache, value in ((bare, SESSION), (with_secret, Decimal(3))):
        await asyncio.to_thread(cache.set, "value", value)
        assert await asyncio.to_thread(cache.get, "value") == value
