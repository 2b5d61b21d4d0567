"""The keys and values of an encrypted namespace appear in the clear only where the program asks for them."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from redis.asyncio import Redis
from typer.testing import CliRunner

from quorumcache import CannotOpen, Client, DataKeys, Misuse, OpenTelemetry
from quorumcache.cli.app import app
from quorumcache.core.config import to_toml
from quorumcache.files.data_keys import write_data_keys
from quorumcache.files.key_files import write_key_file
from quorumcache.files.proof import check_proof
from quorumcache.frameworks.clients import close_all
from quorumcache.gateway.http import HttpGateway
from quorumcache.gateway.redis.server import RedisGateway
from quorumcache.gateway.redis.settings import Settings
from quorumcache.net.serving.http_server import free_ports
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.testing import LocalCluster
from tests.support.recreated import KEYS, OTHERS, received_by_nodes

NAME = "MARKER-key"
VALUE = b"MARKER-value"
#: The data keys after a rotation has removed that of `KEYS`.
ROTATED = DataKeys([b"r" * 32], names=b"n" * 32)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    async with LocalCluster(namespaces=OTHERS) as cluster:
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(tmp_path / "writer.key", cluster.writers["default"], role="writer")
        write_data_keys(tmp_path / "old.keys", KEYS)
        write_data_keys(tmp_path / "new.keys", ROTATED)
        yield cluster


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[bytearray]:
    """All that nodes receive, and all that the test adds. At the end, neither that nor the log may have a marker."""
    caplog.set_level(logging.DEBUG)
    yield (seen := received_by_nodes(monkeypatch))
    assert b"private" in seen
    assert b"MARKER" not in seen
    assert not [line for record in caplog.get_records("call") if "MARKER" in (line := caplog.handler.format(record))]


async def command(*arguments: object) -> tuple[int, str]:
    result = await asyncio.to_thread(CliRunner().invoke, app, list(map(str, arguments)), env={"COLUMNS": "200"})
    return result.exit_code, result.output


@asynccontextmanager
async def redis_over(client: Client, **settings: Any) -> AsyncIterator[Redis]:
    (port,) = free_ports(1)
    gateway = RedisGateway(client, Settings(port=port, **settings))
    await gateway.start()
    try:
        async with Redis(host="127.0.0.1", port=port, protocol=2) as redis:
            yield redis
    finally:
        await gateway.stop()


@contextmanager
def flask_caches(directory: Path, **more: Any) -> Iterator[list[Any]]:
    """Yield a backend with the old data key, and one with the new one."""
    pytest.importorskip("flask_caching")
    from quorumcache.frameworks.flask import QuorumCache

    options = {"cluster": str(directory), "key": str(directory / "writer.key"), "namespace": "private"}
    try:
        yield [QuorumCache(data_keys=str(directory / f"{name}.keys"), **options, **more) for name in ("old", "new")]
    finally:
        close_all()


async def test_the_http_gateway_and_its_metrics_show_no_marker(cluster: LocalCluster, seen: bytearray) -> None:
    gateway = HttpGateway(await cluster.client(data_keys=KEYS), host="127.0.0.1", port=0)
    await gateway.start()
    path = f"/v1/private/{NAME}"
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{gateway.port}") as session:

            async def ask(method: str, url: str, **options: Any) -> tuple[int, bytes]:
                async with session.request(method, url, **options) as answer:
                    return answer.status, await answer.read()

            assert (await ask("PUT", path, data=VALUE, headers={"Idempotency-Key": "one"}))[0] < 300
            assert await ask("GET", path) == (200, VALUE)
            assert (await ask("PUT", f"{path}?ttl=never", data=VALUE))[0] == 400
            assert (await ask("GET", f"/v1/private/?prefix={NAME}"))[0] == 400
            await (await cluster.client(namespace="private", data_keys=ROTATED)).set(NAME, VALUE)
            assert (await ask("GET", path))[0] == 502
            assert (await ask("DELETE", path))[0] < 300
            for page in ("/metrics", "/v1/status"):
                status, body = await ask("GET", page)
                assert status == 200
                seen += body
    finally:
        await gateway.stop()
    seen += repr([await cluster.status(node) for node in range(4)]).encode()


async def test_flask_shows_no_marker_and_deletes_without_the_data_key(
    cluster: LocalCluster, seen: bytearray, tmp_path: Path
) -> None:
    def use() -> None:
        with flask_caches(tmp_path) as (old, new):
            assert old.add(NAME, VALUE)
            assert old.set_many({NAME: VALUE, f"{NAME}-large": VALUE * 100_000})
            assert old.inc(f"{NAME}-count") == 1
            assert old.get_many(NAME, f"{NAME}-large") == [VALUE, VALUE * 100_000]
            for name in (NAME, f"{NAME}-large"):
                with pytest.raises(CannotOpen):
                    new.get(name)
                assert new.delete(name)
                assert not old.has(name)

    await asyncio.to_thread(use)


async def test_the_log_of_an_outage_shows_no_marker(
    cluster: LocalCluster, seen: bytearray, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with flask_caches(tmp_path, ignore_exceptions=True) as (cache, _):
        assert await asyncio.to_thread(cache.set, NAME, VALUE)
        for node in range(2):
            await cluster.kill(node)
        assert not await asyncio.to_thread(cache.set_many, {NAME: VALUE, f"{NAME}-2": VALUE})
        assert not await asyncio.to_thread(cache.delete, NAME)
        assert await asyncio.to_thread(cache.get, NAME) is None
    assert "the error is ignored" in caplog.text


async def test_traces_and_counts_show_no_marker(cluster: LocalCluster, seen: bytearray) -> None:
    trace = pytest.importorskip("opentelemetry.sdk.trace")
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider = trace.TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
    clients = [await cluster.client(namespace="private", data_keys=keys) for keys in (KEYS, ROTATED)]
    old, new = [client.namespace(trace=OpenTelemetry(provider)) for client in clients]
    assert await old.get_or_set(NAME, lambda: VALUE, 60, lock="exact", tags=["MARKER-tag"]) == VALUE
    await old.set_many({NAME: VALUE})
    with pytest.raises(CannotOpen):
        await new.get_many([NAME])
    with pytest.raises(KeyError):
        await old.get_or_set(f"{NAME}-2", lambda: {}[NAME], 60)
    spans = exporter.get_finished_spans()
    assert spans
    seen += repr([[span.to_json() for span in spans], old.counts, old, new]).encode()


async def test_an_outbox_keeps_no_plain_key_of_its_client(
    cluster: LocalCluster, seen: bytearray, tmp_path: Path
) -> None:
    """Its own types cannot be encrypted, so it puts them into their own namespaces."""
    client = await cluster.client(namespace="private", data_keys=KEYS)
    await client.set(NAME, VALUE)
    outbox = client.outbox(tmp_path / "outbox")
    await outbox.map_("public").set("field", b"public value")
    await outbox.flush()
    assert await client.namespace("maps").map_("public").get("field") == b"public value"
    files = [file for file in (tmp_path / "outbox").rglob("*") if file.is_file()]
    assert files
    seen += b"".join(file.read_bytes() for file in files)


async def test_redis_deletes_a_value_whose_data_key_is_gone(cluster: LocalCluster, seen: bytearray) -> None:
    old = await cluster.client(namespace="private", data_keys=KEYS)
    await old.set(NAME, VALUE)
    async with redis_over(await cluster.client(data_keys=ROTATED), databases={0: DatabaseNames("private")}) as redis:
        assert await redis.delete(NAME) == 1
    assert await old.get(NAME) is None


@pytest.mark.parametrize(
    "settings",
    [
        {"databases": {0: DatabaseNames("private", "maps", "sets")}},
        {"databases": {0: DatabaseNames("exact")}, "prefixes": {b"s:": DatabaseNames("private", "maps")}},
    ],
)
async def test_a_gateway_refuses_a_database_that_would_show_hidden_keys(
    cluster: LocalCluster, settings: dict[str, Any]
) -> None:
    with pytest.raises(Misuse, match="Name only 'private'"):
        RedisGateway(await cluster.client(data_keys=KEYS), Settings(**settings))


async def test_a_restore_names_the_data_key_that_it_encrypts_with(cluster: LocalCluster, tmp_path: Path) -> None:
    await (await cluster.client(namespace="private", data_keys=KEYS)).set(NAME, VALUE)
    assert (await command("backup", tmp_path / "backup", "-c", tmp_path))[0] == 0
    write_data_keys(tmp_path / "both.keys", KEYS.with_key(b"r" * 32, first=True))
    options = "-c", tmp_path, "--key", tmp_path / "writer.key", "--data-keys", tmp_path / "both.keys"
    code, output = await command("restore", tmp_path / "backup", "--overwrite", *options)
    assert code == 0
    assert f"data key {ROTATED.ids[0]}" in output
    assert await (await cluster.client(namespace="private", data_keys=ROTATED)).get(NAME) == VALUE


async def test_a_proof_has_the_bare_value_and_belongs_to_one_cluster(cluster: LocalCluster, tmp_path: Path) -> None:
    client = await cluster.client()
    await client.get_or_set("loaded", lambda: b"7", 100)
    await client.set("escaped", b"\xc1qc\x01" + bytes(20))
    for key in ("loaded", "escaped"):
        value, proof = await client.get(key, with_proof=True)
        assert check_proof(proof, cluster=cluster.signed).value == value
    (tmp_path / "proof").write_bytes(proof)
    production = cluster._sign(replace(cluster.configuration, cluster_id="production"))
    (tmp_path / "production.toml").write_text(to_toml(production))
    assert (await command("verify", tmp_path / "proof", "--cluster", tmp_path / "cluster.toml"))[0] == 0
    assert (await command("verify", tmp_path / "proof", "--cluster", tmp_path / "production.toml"))[0] == 7
