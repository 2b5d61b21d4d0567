"""The HTTP gateway handles unusual, invalid and incomplete requests as real programs send them.

See docs/reference/http.md.
"""

import asyncio
import gzip
import json
import random
import socket
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import quote

import pytest
import pytest_asyncio

from quorumcache.client import Client
from quorumcache.gateway import http, requests
from quorumcache.gateway.http import HttpGateway
from quorumcache.net.serving import http_server, slow_clients
from quorumcache.net.serving.http_server import HttpConnection
from quorumcache.testing import LocalCluster

pytestmark = pytest.mark.asyncio(loop_scope="module")
MIB = 1 << 20


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def client() -> AsyncIterator[Client]:
    async with LocalCluster(tls=False) as cluster:
        yield await cluster.client()


@asynccontextmanager
async def serving(client: Client) -> AsyncIterator[int]:
    """Run a gateway, and yield its port."""
    gateway = HttpGateway(client, host="127.0.0.1", port=0)
    await gateway.start()
    yield gateway.port
    await gateway.stop()


@pytest_asyncio.fixture(loop_scope="module")
async def port(client: Client) -> AsyncIterator[int]:
    async with serving(client) as port:
        yield port


@asynccontextmanager
async def connected(
    port: int, count: int, receive_bytes: int = 0
) -> AsyncIterator[list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]:
    """Yield `count` connections to the gateway.

    `receive_bytes` limits how much unread data the system keeps for each.
    """
    opened = []
    for _ in range(count):
        client = socket.socket()
        if receive_bytes:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        client.connect(("127.0.0.1", port))
        opened.append(await asyncio.open_connection(sock=client))
    yield opened
    for _, writer in opened:
        writer.transport.abort()


def request(method: str, path: str | bytes, body: bytes | None = None, *headers: str) -> bytes:
    """Return the bytes of a request. If `body` is None, the request has neither a body nor a length."""
    target = path if isinstance(path, bytes) else path.encode()
    lines = [method.encode() + b" " + target + b" HTTP/1.1", b"Host: localhost", *(each.encode() for each in headers)]
    if body is not None:
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


async def answer_to(port: int, data: bytes) -> tuple[int, bytes]:
    """Send bytes on a new connection, and return the status and the body of the answer."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    async with asyncio.timeout(10):
        answer = await _answer(reader)
    writer.close()
    return answer


async def _answer(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    head = await reader.readuntil(b"\r\n\r\n")
    length = next((int(line[15:]) for line in head.split(b"\r\n") if line.lower().startswith(b"content-length:")), 0)
    return int(head.split()[1]), await reader.readexactly(length)


async def test_a_key_is_any_bytes(port: int, client: Client) -> None:
    for key in (b"a\nb", b"\n", b"/x", b"..", b"a#b?c", b"\xff\x00", b"{a}", b"100%"):
        path = "/v1/default/" + quote(key, safe="")
        assert await answer_to(port, request("PUT", path, key)) == (204, b"")
        assert await answer_to(port, request("GET", path)) == (200, key)
        assert await client.get(key) == key


async def test_a_compressed_body_is_stored_decompressed(port: int) -> None:
    value = random.Random(1).randbytes(MIB)  # As gzip, these random bytes grow.
    bare = zlib.compressobj(wbits=-15)
    for encoding, body, expected in (
        ("gzip", gzip.compress(value), value),
        ("x-gzip", gzip.compress(b"one, ") + gzip.compress(b"two"), b"one, two"),
        ("deflate", zlib.compress(b"zlib"), b"zlib"),
        ("deflate", bare.compress(b"bare") + bare.flush(), b"bare"),
        ("identity", b"as it is", b"as it is"),
    ):
        sent = request("PUT", "/v1/default/c", body, f"Content-Encoding: {encoding}")
        assert await answer_to(port, sent) == (204, b"")
        assert await answer_to(port, request("GET", "/v1/default/c")) == (200, expected)


@pytest.mark.parametrize(("codings", "status"), [("gzip, chunked", 501), ("Chunked", 204), ("identity, chunked", 204)])
async def test_only_chunks_are_taken_as_a_transfer_coding(port: int, client: Client, codings: str, status: int) -> None:
    sent = request("PUT", f"/v1/default/{quote(codings)}", None, f"Transfer-Encoding: {codings}")
    assert (await answer_to(port, sent + b"1\r\nv\r\n0\r\n\r\n"))[0] == status
    assert await client.get(codings) == (b"v" if status == 204 else None)


EXPECT = "Expect: 100-continue"


async def test_a_client_that_asks_first_is_told_to_continue_and_keeps_its_connection(port: int) -> None:
    async with connected(port, 1) as [(reader, writer)]:
        writer.write(request("PUT", "/v1/default/asked", None, EXPECT, "Content-Length: 1"))
        assert await _answer(reader) == (100, b"")
        writer.write(b"v" + request("GET", "/v1/default/asked"))
        assert [await _answer(reader), await _answer(reader)] == [(204, b""), (200, b"v")]


@pytest.mark.parametrize(
    ("path", "headers", "status"),
    [
        ("/v1/default/k", [f"Content-Length: {640 * MIB}"], 413),
        ("/v1/default/k", ["Content-Length: 1", "Content-Encoding: br"], 415),
        ("/v1/default/k", ["Content-Length: 1", "If-Match: *"], 400),
        ("/v1/default/k?tll=1", ["Content-Length: 1"], 400),
        ("/v1/maps/k?field=a&field_ttl=soon", ["Content-Length: 1"], 400),
        ("/default/k", ["Content-Length: 1"], 404),
        ("/v1/default/", ["Content-Length: 1"], 405),
        ("/metrics", ["Content-Length: 1"], 405),
    ],
)
async def test_a_certain_refusal_comes_before_the_body(port: int, path: str, headers: list[str], status: int) -> None:
    async with connected(port, 1) as [(reader, writer)]:
        writer.write(request("PUT", path, None, EXPECT, *headers))
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 %d " % status)
        assert b"Connection: close" in head


async def test_a_gateway_without_a_key_asks_for_no_body() -> None:
    async with LocalCluster(f=0, tls=False) as cluster, Client(cluster.signed) as reader, serving(reader) as port:
        assert (await answer_to(port, request("PUT", "/v1/default/k", None, EXPECT, "Content-Length: 1")))[0] == 403


async def test_a_client_of_http_1_0_is_not_told_to_continue(port: int) -> None:
    sent = request("PUT", "/v1/default/old", b"v", EXPECT).replace(b"HTTP/1.1", b"HTTP/1.0")
    assert await answer_to(port, sent) == (204, b"")


async def test_a_get_ignores_dates_and_ranges(port: int, client: Client) -> None:
    await client.set("whole", b"value")
    for header in ("If-Modified-Since: Fri, 01 Jan 2100 00:00:00 GMT", "Range: bytes=0-1"):
        assert await answer_to(port, request("GET", "/v1/default/whole", None, header)) == (200, b"value")


GZIP = "Content-Encoding: gzip"


@pytest.mark.parametrize(
    ("data", "status", "name"),
    [
        (request("PUT", "/v1/default/k", gzip.compress(bytes(2 * MIB)) * 33, GZIP), 413, "too_large"),
        (request("PUT", "/v1/default/k", gzip.compress(b"") * 1000, GZIP), 400, "invalid_value"),
        (request("PUT", "/v1/default/k", gzip.compress(b"cut short")[:-4], GZIP), 400, "invalid_value"),
        (request("PUT", "/v1/default/k", b"plain", GZIP), 400, "invalid_value"),
        (request("PUT", "/v1/default/k", b"?", "Content-Encoding: br"), 415, "unknown_encoding"),
        (request("PUT", "/v1/default/k", b"?", GZIP, GZIP), 415, "unknown_encoding"),
        (request("PUT", "/v1/default/k", b"v", "If-None-Match: *"), 400, "misuse"),
        (request("DELETE", "/v1/default/k", None, 'If-Match: "1"'), 400, "misuse"),
        (request("PUT", "/v1/default/k", b"v", "Content-Range: bytes 0-0/9"), 400, "misuse"),
        (request("PUT", "/v1/default/k", b"v", "Expect: tea"), 417, "bad_request"),
        (request("PUT", "/v1/default/k", None, "Transfer-Encoding: chunked") + b"x\r\n", 400, "bad_request"),
        (request("PUT", "/v1/default/k", None, "Content-Length: few"), 400, "bad_request"),
        (request("PUT", "/v1/default/k?ttl=1_000", b"v"), 400, "invalid_value"),
        (request("PUT", "/v1/default/k?ttl=%2060", b"v"), 400, "invalid_value"),
        (request("PUT", "/v1/default/k?ttl=%D9%A1", b"v"), 400, "invalid_value"),
        (request("PUT", "/v1/default/k?ttl=", b"v"), 400, "invalid_value"),
        (request("PUT", "/v1/default/k?ttl=1&ttl=2", b"v"), 400, "misuse"),
        (request("PUT", "/v1/default/k?ttl=1&%74tl=2", b"v"), 400, "misuse"),
        (request("GET", "/v1/default/?limit=1&limit=2"), 400, "misuse"),
        (request("GET", "/v1/default/a#b"), 400, "invalid_key"),
        (request("GET", "/v1/default/" + "k" * 9000), 400, "bad_request"),
        (request("GET", "/v1/default/k", None, "Cookie: " + "k" * 9000), 400, "bad_request"),
        (request("GET", "/v1/default/é"), 400, "bad_request"),
        (request("GET", "/v1/default/a b"), 400, "bad_request"),
        (request("PURGE", "/v1/default/k"), 405, "method_not_allowed"),
        (request("NONSENSE", "/v1/default/k"), 400, "bad_request"),
        (b"GET /v1/default/k HTTP/1.1\r\n\r\n", 400, "bad_request"),
        (b"\x16\x03\x01\x00\x05\r\n\r\n", 400, "bad_request"),
    ],
)
async def test_each_refusal_is_json_with_an_explanation(port: int, data: bytes, status: int, name: str) -> None:
    told, body = await answer_to(port, data)
    error = json.loads(body)
    assert (told, error["error"], len(error["detail"]) > 10) == (status, name, True)


async def test_a_ttl_is_a_number_of_seconds_or_text(port: int, client: Client) -> None:
    for text, least_s in (("90", 80), ("1e2", 90), ("60.5", 55), ("1h30m", 5390)):
        assert await answer_to(port, request("PUT", f"/v1/default/ttl?ttl={text}", b"v")) == (204, b"")
        assert least_s < (await client.ttl("ttl") or 0) <= least_s + 11


async def test_a_request_without_a_body_writes_an_empty_value(port: int, client: Client) -> None:
    assert await answer_to(port, request("PUT", "/v1/default/empty")) == (204, b"")
    assert await client.get("empty") == b""
    assert await answer_to(port, request("GET", "/v1/default/empty")) == (200, b"")


HALF = request("PUT", "/v1/default/half", None, "Content-Length: 10") + b"abc"


@pytest.mark.attack
async def test_incomplete_uploads_time_out_and_block_no_others(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Incomplete uploads time out, and do not block complete ones."""
    monkeypatch.setattr(requests, "UPLOAD_S_MAX", 0.5)
    monkeypatch.setattr(http, "OPERATIONS_MAX", 4)
    async with serving(client) as port, connected(port, 16) as opened:
        for _, writer in opened:
            writer.write(HALF)
        assert await answer_to(port, request("PUT", "/v1/default/whole", b"v")) == (204, b"")
        async with asyncio.timeout(20):
            answers = await asyncio.gather(*(_answer(reader) for reader, _ in opened))
        assert {(status, json.loads(body)["error"]) for status, body in answers} == {(408, "too_slow")}


async def test_incomplete_uploads_share_one_memory_limit(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """If incomplete uploads need too much memory, one of them is refused, and the others can finish."""
    monkeypatch.setattr(requests, "UPLOADS_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(slow_clients, "GRACE_S", 0.0)
    async with serving(client) as port, connected(port, 3) as opened:
        for _, writer in opened:
            writer.write(request("PUT", "/v1/default/half", bytes(900_000))[:-1])
        async with asyncio.timeout(10):
            ended = [asyncio.create_task(_answer(reader)) for reader, _ in opened]
            (first,), _ = await asyncio.wait(ended, return_when=asyncio.FIRST_COMPLETED)
            status, body = first.result()
            assert (status, json.loads(body)["error"]) == (503, "busy")
            for _, writer in opened:
                writer.write(b"\0")
            assert sorted(status for status, _ in await asyncio.gather(*ended)) == [204, 204, 503]


async def test_an_upload_that_breaks_off_is_one_line_in_the_log(port: int, caplog: pytest.LogCaptureFixture) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(HALF)
    await answer_to(port, request("GET", "/healthz"))  # The gateway has begun to read the upload by now.
    writer.transport.abort()
    async with asyncio.timeout(10):
        while not caplog.records:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0.01)
    await answer_to(port, request("GET", "/healthz"))
    (record,) = caplog.records
    assert record.getMessage() == "an upload from 127.0.0.1 broke off after 3 bytes: nothing was written"
    assert record.exc_info is None


@pytest.mark.attack
async def test_unread_answers_share_one_memory_limit(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """If unread answers need too much memory, the gateway closes their connections, and still serves others."""
    ended = asyncio.Queue[HttpConnection]()
    abort = HttpConnection.abort
    monkeypatch.setattr(HttpConnection, "abort", lambda connection: (ended.put_nowait(connection), abort(connection)))
    monkeypatch.setattr(http_server, "REPLIES_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(slow_clients, "GRACE_S", 0.0)
    await client.set("large", bytes(MIB))
    async with serving(client) as port, connected(port, 4, receive_bytes=4096) as opened:
        for _, writer in opened:
            writer.write(request("GET", "/v1/default/large") * 12)  # More than the system buffers.
        async with asyncio.timeout(10):
            await ended.get()
        assert await answer_to(port, request("GET", "/v1/default/large")) == (200, bytes(MIB))
