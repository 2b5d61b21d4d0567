"""ETags and conditional requests behave as docs/reference/http.md says (RFC 9110, sections 8.8 and 13)."""

import asyncio
import gzip
import io
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from quorumcache.client import Client, DataKeys
from quorumcache.client.large_values.values import LargeValues
from quorumcache.core.client.outcome import UNKNOWN, Failed
from quorumcache.core.config import NamespaceInfo
from quorumcache.gateway import conditions
from quorumcache.testing import LocalCluster
from tests.gateway.test_http import serving

pytestmark = pytest.mark.asyncio(loop_scope="module")
LARGE = bytes(range(256)) * 4200


class Caller:
    """Sends requests for one key. `tag` and `body` are those of the last answer."""

    def __init__(self, session: aiohttp.ClientSession, key: str) -> None:
        self.session = session
        self.key = key
        self.tag = self.body = None

    async def __call__(
        self, method: str, *headers: str, body: bytes = b"", space: str = "exact", query: str = ""
    ) -> int:
        pairs = [(name, text.strip()) for name, _, text in (each.partition(":") for each in headers)]
        data = io.BytesIO(body) if body else None
        async with self.session.request(method, f"/v1/{space}/{self.key}{query}", data=data, headers=pairs) as answer:
            self.tag, self.body = answer.headers.get("ETag"), await answer.read()
            return answer.status


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(tls=False) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def exact(cluster: LocalCluster) -> Client:
    return await cluster.client(namespace="exact")


@pytest_asyncio.fixture(loop_scope="module")
async def ask(exact: Client, request: pytest.FixtureRequest) -> AsyncIterator[Caller]:
    async with serving(exact) as session:
        yield Caller(session, request.node.name.encode().hex())


@pytest.mark.parametrize("space", ["default", "exact"])
async def test_a_read_has_the_same_tag_at_each_gateway(ask: Caller, cluster: LocalCluster, space: str) -> None:
    await ask("PUT", body=b"v", space=space)
    assert await ask("GET", space=space) == 200
    tag = ask.tag
    async with serving(await cluster.client(None)) as session:
        other = Caller(session, ask.key)
        for method in ("GET", "HEAD"):
            for header, status in (
                (f"If-None-Match: {tag}", 304),
                (f'If-None-Match: "a,b", ,W/{tag}', 304),
                ("If-None-Match: *", 304),
                ('If-None-Match: "*"', 200),
                ("If-None-Match:", 200),
                (f"If-Match: {tag}", 200),
            ):
                assert (await other(method, header, space=space), other.tag) == (status, tag), header
            assert await other(method, 'If-Match: "old"', f"If-None-Match: {tag}", space=space) == 412
    await ask("DELETE", space=space)
    assert await ask("GET", f"If-Match: {tag}", space=space) == 404


@pytest.mark.parametrize("first", [b"1", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("second", [b"\xc1qc\x01", LARGE + b"2"], ids=["small", "large"])
async def test_a_tag_allows_one_write(ask: Caller, exact: Client, first: bytes, second: bytes) -> None:
    assert await ask("PUT", "If-Match: *", body=first) == 412
    assert await ask("PUT", "If-None-Match: *", body=first) == 204
    old = ask.tag
    assert await ask("PUT", "If-None-Match: *", body=second) == 412
    assert await ask("PUT", f"If-Match: W/{old}", body=second) == 412
    assert await ask("PUT", 'If-Match: "a"', f'If-Match: "b", {old}', body=second, query="?ttl=60") == 204
    new = ask.tag
    assert (await ask("GET"), ask.tag, ask.body == second) == (200, new, True)
    assert 0 < await exact.ttl(ask.key) <= 60
    assert await ask("PUT", "If-Match: *", body=first) == 204
    last = ask.tag
    assert await ask("DELETE", f"If-Match: {old}") == 412  # The value has returned.
    assert await ask("DELETE", "If-None-Match: *") == 412
    assert (await ask("DELETE", f"If-Match: {last}"), ask.tag) == (204, None)
    assert await ask("DELETE", "If-Match: *") == 412
    assert await exact.get(ask.key) is None


async def test_one_of_many_writers_with_the_same_tag_wins(ask: Caller, exact: Client) -> None:
    await ask("PUT", "If-None-Match: *", body=b"old")
    statuses = await asyncio.gather(*(ask("PUT", f"If-Match: {ask.tag}", body=b"%d" % n) for n in range(8)))
    assert sorted(statuses) == [204] + [412] * 7
    assert await exact.get(ask.key) == b"%d" % statuses.index(204)


async def test_only_a_transaction_that_writes_the_key_changes_its_tag(ask: Caller, exact: Client) -> None:
    await ask("PUT", "If-None-Match: *", body=b"1")
    tag = ask.tag
    async with exact.transaction() as t:
        t.set("copy", await t.get(ask.key))
    assert await ask("GET", f"If-None-Match: {tag}") == 304
    async with exact.transaction() as t:
        t.set(ask.key, await t.get("copy"))
    assert await ask("PUT", f"If-Match: {tag}", body=b"2") == 412


@pytest.mark.parametrize("space", ["default", "exact"])
async def test_a_304_joins_no_large_value(ask: Caller, monkeypatch: pytest.MonkeyPatch, space: str) -> None:
    await ask("PUT", body=LARGE, space=space)
    await ask("GET", space=space)
    tag = ask.tag
    with monkeypatch.context() as patch:
        patch.delattr(LargeValues, "join")
        assert (await ask("GET", f"If-None-Match: {tag}", space=space), ask.tag) == (304, tag)
        assert await ask("GET", 'If-Match: "other"', f"If-None-Match: {tag}", space=space) == 412
    await ask("PUT", body=LARGE[::-1], space=space)
    assert (await ask("GET", f"If-None-Match: {tag}", space=space), ask.body) == (200, LARGE[::-1])


async def test_a_large_result_with_a_label_is_no_value(ask: Caller, cluster: LocalCluster) -> None:
    client = await cluster.client()
    await client.get_or_set(ask.key, lambda: LARGE, ttl=60, tags=["reports"])
    assert await ask("GET", space="default") == 404
    assert await ask("GET", "If-None-Match: *", space="default") == 404


async def test_a_loaders_none_is_no_value(ask: Caller, exact: Client) -> None:
    await exact.get_or_set(ask.key, lambda: None, ttl=60)
    assert await ask("GET") == 404
    assert await ask("PUT", "If-Match: *", body=b"v") == 412
    assert await ask("PUT", "If-None-Match: *", body=b"v") == 204


async def test_a_malformed_condition_changes_nothing(ask: Caller) -> None:
    await ask("PUT", "If-None-Match: *", body=b"old")
    tag = ask.tag
    for text in (tag[1:-1], tag[:-1], f"{tag} {tag}", f"*, {tag}", f"{tag}, x", f"w/{tag}", '"a b"', "", ","):
        for name in ("If-Match", "If-None-Match"):
            assert await ask("PUT", f"{name}: {text}", body=b"new") == 400, text
            assert await ask("DELETE", f"{name}: {text}") == 400, text
    for header in ("If-None-Match: bare", "If-Match: bare", "If-Match: "):  # A read is harmless without it.
        assert await ask("GET", header) == 200
    assert await ask("DELETE", "If-Unmodified-Since: Fri, 01 Jan 2100 00:00:00 GMT") == 400
    assert await ask("GET", f"If-None-Match: {tag}") == 304


@pytest.mark.parametrize("space", ["default", "maps"])
async def test_a_conditional_write_elsewhere_names_the_exact_namespace(ask: Caller, space: str) -> None:
    for method in ("PUT", "DELETE"):
        assert await ask(method, "If-Match: *", space=space) == 400
        assert b"needs an exact namespace: use /v1/exact/KEY" in ask.body


async def test_a_compressed_write_gets_no_tag(ask: Caller) -> None:
    status = await ask("PUT", "If-None-Match: *", "Content-Encoding: gzip", body=gzip.compress(b"v"))
    assert (status, ask.tag) == (204, None)


async def test_a_repeated_idempotency_key_gets_the_first_answer(ask: Caller, exact: Client) -> None:
    create = "If-None-Match: *", f"Idempotency-Key: {ask.key}"
    await exact.set(ask.key, b"other")
    assert await ask("PUT", *create, body=b"v") == 412
    await exact.delete(ask.key)
    assert await ask("PUT", *create, body=b"v") == 204
    tag = ask.tag
    await exact.set(ask.key, b"later")
    assert (await ask("PUT", *create, body=b"v"), ask.tag) == (204, tag)
    assert await ask("PUT", "If-Match: *", create[1], body=b"v") == 422
    assert await exact.get(ask.key) == b"later"


async def test_an_unknown_outcome_does_not_turn_into_412(ask: Caller, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unconfirmed(*arguments: Any, change_value: Any = conditions.change_value) -> Failed:
        await change_value(*arguments)
        return Failed(UNKNOWN, "not confirmed")

    create = "If-None-Match: *", f"Idempotency-Key: {ask.key}"
    with monkeypatch.context() as patch:
        patch.setattr(conditions, "change_value", unconfirmed)
        assert await ask("PUT", *create, body=b"v") == 504
    assert await ask("PUT", *create, body=b"v") == 504


@pytest.mark.parametrize("value", [b"yes", LARGE], ids=["small", "large"])
async def test_the_tag_of_an_encrypted_value_does_not_follow_from_the_value(value: bytes) -> None:
    async with (
        LocalCluster(f=0, tls=False, namespaces=[NamespaceInfo("secret", encryption="client")]) as cluster,
        serving(await cluster.client(data_keys=DataKeys.generate())) as session,
    ):
        ask, tags = Caller(session, "answer"), set()
        for _ in range(2):
            await ask("PUT", body=value, space="secret")
            assert (await ask("GET", space="secret"), ask.body == value) == (200, True)
            tags.add(ask.tag)
            assert await ask("GET", f"If-None-Match: {ask.tag}", space="secret") == 304
        assert len(tags) == 2
