"""Attacks over real sockets: floods, compression bombs, hoarded certificates and forgeries.

See docs/internals/attacks.md.

The attackers are strangers, writers and nodes. After the attack, each test uses the cluster like any user. Some limits
are lowered, because the real ones would only take longer to reach.
"""

import asyncio
import contextlib
import itertools
import time
import zlib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import msgspec
import pytest
from typer.testing import CliRunner

from quorumcache.cli.app import app
from quorumcache.client import Client
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.core.model import slot_of
from quorumcache.core.proofs.evidence import Equivocation, SignedHeader
from quorumcache.errors import PermissionDenied
from quorumcache.net.dialing.peers import Peers
from quorumcache.net.serving import http_server
from quorumcache.net.serving import server as serving
from quorumcache.net.serving.server import PLAIN
from quorumcache.ops.audit import Auditor
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from quorumcache.wire.handshake import Channel
from quorumcache.wire.keys import SigningKey
from tests.support.batches import Draft
from tests.support.raw_session import open_session, websocket_to

SLOT = slot_of(b"default", b"k")
_ids = itertools.count(1)


async def works(cluster: LocalCluster, writer: str = "default") -> None:
    """Check that another client can connect, write and read."""
    async with await cluster.client(writer) as client:
        value = b"%d" % next(_ids)
        await client.set("works", value)
        assert await client.get("works") == value


@contextlib.asynccontextmanager
async def raw(
    cluster: LocalCluster, key: SigningKey | None = None
) -> AsyncIterator[tuple[aiohttp.ClientWebSocketResponse, Channel]]:
    """Open a session with node 0 that the test controls."""
    async with aiohttp.ClientSession() as http:
        websocket, channel = await open_session(http, cluster.configuration, key)
        yield websocket, channel
        await websocket.close()


async def ask(session: tuple[aiohttp.ClientWebSocketResponse, Channel], request: m.Request) -> m.Reply:
    """Send one request, and return the reply."""
    websocket, channel = session
    await websocket.send_bytes(channel.sealer.seal(codec.join([codec.encode(request)])))
    (reply,) = codec.decode_replies(channel.opener.open((await websocket.receive()).data))
    return reply


async def ended(websocket: aiohttp.ClientWebSocketResponse) -> None:
    """Check that the node ends this session."""
    message = await websocket.receive(timeout=20)
    assert message.type in (aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.ERROR)


def draft_of(cluster: LocalCluster, writer: str, key: str = "k", value: bytes = b"v", *, at_us: int) -> Draft:
    """Return a batch of one header, made by hand."""
    draft = Draft(cluster.configuration)
    draft.key = cluster.writers[writer]
    return draft.put(value=value, at_us=at_us, slot_bytes=slot_of(b"default", key.encode()))


async def clock_us(cluster: LocalCluster) -> int:
    return int((await cluster.status(0))["clock_us"])


async def everywhere(cluster: LocalCluster, key: SigningKey | None, request: m.Request) -> dict[int, m.Reply]:
    """Send one request to every node, and return the replies."""
    replies: dict[int, m.Reply] = {}
    async with Peers(cluster.configuration, range(4), key) as peers:
        peers.on_reply = lambda node, reply: replies.__setitem__(node, reply)
        assert await peers.up(4, wait_s_max=10.0) == 4
        peers.send([((0, 1, 2, 3), request)])
        async with asyncio.timeout(20):
            while len(replies) < 4:
                await peers.heard(5.0)
    return replies


# --- connections and sessions ---


@pytest.mark.attack
async def test_connections_that_never_finish_a_request_are_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slow loris: a client that sends a request byte by byte loses its connection after a limited time."""
    monkeypatch.setattr(http_server, "HEAD_S_MAX", 0.3)
    async with LocalCluster(tls=False) as cluster:
        host, _, port = cluster.configuration.nodes[0].address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        async with asyncio.timeout(20):
            with contextlib.suppress(OSError):
                for byte in itertools.cycle(b"GET / HTTP/1.1\r\nX: "):
                    if reader.at_eof() or writer.is_closing():
                        break
                    writer.write(bytes((byte,)))
                    await asyncio.sleep(0.02)
        writer.close()
        await works(cluster)


@pytest.mark.attack
async def test_the_oldest_silent_connections_are_closed_if_there_are_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "SILENT_MAX", 8)
    async with LocalCluster(tls=False) as cluster:
        host, _, port = cluster.configuration.nodes[0].address.rpartition(":")
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(24)]
        async with asyncio.timeout(20):
            for reader, _ in silent[:16]:
                with contextlib.suppress(ConnectionResetError):
                    assert await reader.read(1) == b""
        await works(cluster)
        for _, writer in silent:
            writer.close()


@pytest.mark.attack
async def test_connections_that_open_no_session_do_not_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections that open no session are closed when there are too many, even if they have sent requests.

    A node has only some thousand file descriptors.
    """
    monkeypatch.setattr(http_server, "SILENT_MAX", 8)
    async with LocalCluster(tls=False) as cluster:
        host, _, port = cluster.configuration.nodes[0].address.rpartition(":")
        async with await cluster.client() as client:
            asking = [await asyncio.open_connection(host, int(port)) for _ in range(24)]
            async with asyncio.timeout(20):
                for _, writer in asking:
                    writer.write(b"GET /healthz HTTP/1.1\r\nHost: n0\r\n\r\n")
                for reader, _ in asking[:16]:
                    with contextlib.suppress(ConnectionResetError):
                        await reader.read(-1)
            await client.set("k", b"v")
            assert not client.unreachable
        await works(cluster)
        for _, writer in asking:
            writer.close()


@pytest.mark.attack
async def test_a_flood_of_plain_requests_gets_only_its_share() -> None:
    """Thousands of requests for the status do not hold up other clients.

    Failed requests to open a session cannot flood the node either: it closes the connection after the first.
    """
    async with LocalCluster(tls=False) as cluster:
        host, _, port = cluster.configuration.nodes[0].address.rpartition(":")
        head = b" HTTP/1.1\r\nHost: n0\r\n\r\n"
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write((b"GET /v1/status" + head) * 3000)
        async with asyncio.timeout(20):
            while PLAIN not in cluster.node(0).server.scheduler.waited_counts:
                await works(cluster)
        writer.close()
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write((b"GET /v1/session" + head) * 2)
        assert (await reader.read(-1)).count(b"HTTP/1.1 400") == 1
        writer.close()


@pytest.mark.attack
async def test_a_plain_request_is_not_inflated() -> None:
    """A node does not decompress plain requests. Otherwise 2 MB could keep it busy for seconds."""
    packer = zlib.compressobj(9, zlib.DEFLATED, 31)
    first, again = (packer.compress(bytes(1 << 20)) + packer.flush(zlib.Z_FULL_FLUSH) for _ in range(2))
    body = first + again * 2000
    head = "POST /healthz HTTP/1.1\r\nHost: n0\r\nContent-Encoding: gzip\r\nContent-Length: "
    async with LocalCluster(tls=False) as cluster:
        host, _, port = cluster.configuration.nodes[0].address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        began_s = time.process_time()
        writer.write(f"{head}{len(body)}\r\n\r\n".encode() + body)
        assert await reader.read(12) == b"HTTP/1.1 405"
        await writer.drain()
        await works(cluster)
        assert time.process_time() - began_s < 1.0
        writer.close()


@pytest.mark.attack
async def test_invalid_http_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """Bytes that are not HTTP leave no traceback in the log. Otherwise they could fill the disk."""
    async with LocalCluster(tls=False) as cluster:
        host, _, port = cluster.configuration.nodes[0].address.rpartition(":")
        head = b"POST /healthz HTTP/1.1\r\nHost: n0\r\n"
        for junk in (
            b"GET / HTTP/1.1\r\n\0\r\n\r\n",
            b"GET /" + b"a" * 10_000,
            head + b"Transfer-Encoding: chunked\r\n\r\nx\r\n",
            head + b"Content-Encoding: gzip\r\nContent-Length: 4\r\n\r\njunk",
            b"CONNECT n0:1 HTTP/1.1\r\nHost: n0\r\n\r\njunk",
        ):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(junk)
            assert await reader.read(7) == b"HTTP/1."
            writer.close()
        await works(cluster)
    assert not [record.getMessage() for record in caplog.records if record.levelname in ("ERROR", "CRITICAL")]


@pytest.mark.attack
async def test_the_oldest_sessions_without_a_hello_are_closed_if_there_are_too_many() -> None:
    """If too many sessions never send their Hello, the oldest are closed. Other clients can still open theirs."""
    async with LocalCluster() as cluster, aiohttp.ClientSession() as http:
        server = cluster.node(0).server
        server._admission._openings_max = 4
        silent = [(await websocket_to(http, cluster.configuration))[0] for _ in range(12)]
        await works(cluster)
        assert server._admission.given_up_count >= 8
        for websocket in silent:
            await websocket.close()


@pytest.mark.attack
async def test_strangers_leave_half_of_the_sessions_to_those_with_keys() -> None:
    async with LocalCluster() as cluster, aiohttp.ClientSession() as http:
        server = cluster.node(0).server
        server._admission._sessions_max = 16
        taken = [(await open_session(http, cluster.configuration))[0] for _ in range(8)]
        with pytest.raises(AssertionError):
            await open_session(http, cluster.configuration)
        async with await cluster.client() as client:
            await client.set("k", b"v")
            assert not client.unreachable
        for websocket in taken:
            await websocket.close()


@pytest.mark.attack
async def test_one_key_cannot_take_all_sessions() -> None:
    async with LocalCluster(writers=("default", "greedy")) as cluster, aiohttp.ClientSession() as http:
        cluster.node(0).server._admission._sessions_max = 16
        key = cluster.writers["greedy"]
        taken = [(await open_session(http, cluster.configuration, key))[0] for _ in range(4)]
        with pytest.raises(AssertionError):
            await open_session(http, cluster.configuration, key)
        async with await cluster.client() as client:
            await client.set("k", b"v")
            assert not client.unreachable
        for websocket in taken:
            await websocket.close()


# --- frames ---

PINGS = b"\x89\x80\0\0\0\0" * 1000


@pytest.mark.attack
async def test_a_flood_of_pings_ends_its_session() -> None:
    """A flood of pings ends its session. Otherwise the node would do nothing else than answer them."""
    async with LocalCluster(tls=False) as cluster, aiohttp.ClientSession() as http:
        for websocket in (
            (await websocket_to(http, cluster.configuration))[0],
            (await open_session(http, cluster.configuration))[0],
        ):
            websocket._writer.transport.write(PINGS)
            await ended(websocket)
        await works(cluster)


@pytest.mark.attack
async def test_clients_disconnect_from_a_node_that_floods_them_with_pings() -> None:
    async with LocalCluster(tls=False) as cluster, await cluster.client() as client:
        await client.set("k", b"v")
        sessions = set(cluster.node(1).server._sockets)
        for websocket in sessions:
            assert websocket._writer is not None
            websocket._writer.transport.write(PINGS.replace(b"\x80\0\0\0\0", b"\0"))
        async with asyncio.timeout(20):
            while sessions & cluster.node(1).server._sockets:  # noqa: ASYNC110 - this has no event
                await asyncio.sleep(0.01)
        assert await client.get("k") == b"v"


@pytest.mark.attack
async def test_messages_that_never_end_do_not_fill_a_nodes_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages that never end do not fill a node's memory.

    Strangers can have 512 sessions, and a message may have 13 MiB.
    """
    monkeypatch.setattr(serving, "UNREAD_BYTES_MAX", 4 << 20)
    async with LocalCluster(tls=False) as cluster, aiohttp.ClientSession() as http:
        sessions = [(await open_session(http, cluster.configuration))[0] for _ in range(8)]
        for websocket in sessions:
            # The head of a binary message of 12 MiB, and its first MiB.
            websocket._writer.transport.write(b"\x82\xff" + (12 << 20).to_bytes(8, "big") + bytes(4 + (1 << 20)))
        endings = [asyncio.create_task(ended(websocket)) for websocket in sessions]
        for ending in itertools.islice(asyncio.as_completed(endings), 4):
            await ending
        await works(cluster)
        assert not all(ending.done() for ending in endings)
        for ending in endings:
            ending.cancel()


@pytest.mark.attack
async def test_a_giant_frame_ends_its_session() -> None:
    async with LocalCluster() as cluster:
        async with raw(cluster) as (websocket, _):
            with contextlib.suppress(OSError, aiohttp.ClientError):
                await websocket.send_bytes(bytes(20 << 20))
            await ended(websocket)
        await works(cluster)


@pytest.mark.attack
@pytest.mark.parametrize("stated", [64, 12 << 20, (1 << 32) - 1])
async def test_a_decompression_bomb_ends_its_session(stated: int) -> None:
    """A compressed frame is inflated at most to the length that it states, which is limited.

    Here 100 KiB hold 100 MiB of zeros.
    """
    deflate = zlib.compressobj(9)
    body = b"".join(deflate.compress(bytes(1 << 20)) for _ in range(100)) + deflate.flush()
    async with LocalCluster(tls=False) as cluster:
        async with raw(cluster) as (websocket, _):
            await websocket.send_bytes(b"\1" + stated.to_bytes(4, "big") + body)
            await ended(websocket)
        await works(cluster)


@pytest.mark.attack
@pytest.mark.parametrize(
    "payload",
    [
        b"\xdd\xff\xff\xff\xff",
        b"\xdc\xff\xff" + b"\x91" * 1000,
        b"\x91" * 200_000,
        b"\x91\x92\x0c\xc6\xff\xff\xff\xff",
        b"\x91\xdf\xff\xff\xff\xff",
    ],
)
async def test_payloads_that_claim_to_be_huge_or_deep_end_their_session(payload: bytes) -> None:
    async with LocalCluster(tls=False) as cluster:
        async with raw(cluster) as (websocket, channel):
            await websocket.send_bytes(channel.sealer.seal(payload))
            await ended(websocket)
        await works(cluster)


# --- what a valid key allows ---


@pytest.mark.attack
@pytest.mark.real_time
async def test_keys_of_one_shard_and_one_bucket_slow_nobody_down() -> None:
    """Many keys in one shard slow nobody down, and a listing shows all of them.

    The shard follows from a CRC-32, so anybody can find such keys.
    """
    async with LocalCluster(tls=False, shards=64) as cluster, await cluster.client() as client:
        configuration = cluster.configuration
        wanted = configuration.shard_of(slot_of(b"default", b"0"))
        keys = [
            key
            for key in map(str, range(64_000))
            if configuration.shard_of(slot_of(b"default", key.encode())) == wanted
        ][:900]
        assert len(keys) == 900
        await client.set_many(dict.fromkeys(keys, b"v"))
        await works(cluster)
        listed = await client.scan(limit=2000)
        assert set(keys) <= set(listed.keys)


@pytest.mark.attack
@pytest.mark.thorough
async def test_a_writer_that_fills_memory_takes_it_from_its_own_namespace() -> None:
    """A namespace with a quota takes no memory from others, and the node stays within its own limit."""
    spaces = (NamespaceInfo("evil", writers=("evil",), quota_bytes=1 << 20),)
    async with LocalCluster(
        writers=("default", "evil"), namespaces=spaces, bytes_max=8 << 20, max_skew=0.05
    ) as cluster:
        async with await cluster.client("default") as client, await cluster.client("evil", namespace="evil") as evil:
            await client.set_many({f"k{i}": bytes(1000) for i in range(200)})
            for turn in range(4):
                with contextlib.suppress(Exception):
                    await evil.set_many({f"{turn} {i}": bytes(60_000) for i in range(20)})
            found = await client.get_many([f"k{i}" for i in range(200)])
            assert len(found) == 200
        for index in range(4):
            status = await cluster.status(index)
            assert status["bytes_used"] <= 8 << 20
            assert status["pools"]["evil"]["bytes_used"] <= 1 << 20


@pytest.mark.attack
async def test_promises_that_are_never_kept_block_nobody() -> None:
    """Prepares without commits block nobody. Only 64 stay open, and later ones replace them."""
    async with LocalCluster(tls=False, writers=("default", "evil")) as cluster:
        now_us = await clock_us(cluster)
        async with raw(cluster, cluster.writers["evil"]) as session:
            codes = []
            for number in range(68):
                draft = draft_of(cluster, "evil", "works", at_us=now_us + number)
                reply = await ask(session, draft.prepare(next(_ids)))
                assert isinstance(reply, m.PrepareReply)
                codes.append(reply.refusals[0].code if reply.refusals else 0)
        assert codes == [0] * 68
        assert len(cluster.node(0).node.slots.promises) == 64
        await works(cluster)


@pytest.mark.attack
async def test_a_stamp_of_the_far_future_is_refused_everywhere() -> None:
    """A stamp that is an hour ahead is refused everywhere. Otherwise it would win over all other writes for an hour."""
    async with LocalCluster(tls=False, writers=("default", "evil")) as cluster:
        draft = draft_of(cluster, "evil", "works", at_us=await clock_us(cluster) + 3_600_000_000)
        replies = await everywhere(cluster, cluster.writers["evil"], draft.prepare(next(_ids)))
        assert [reply.refusals[0].code for reply in replies.values()] == [m.AHEAD] * 4  # type: ignore[attr-defined]
        await works(cluster)


@pytest.mark.attack
async def test_a_certificate_with_made_up_grants_is_rejected_everywhere() -> None:
    async with LocalCluster(tls=False, writers=("default", "evil")) as cluster:
        draft = draft_of(cluster, "evil", "works", at_us=await clock_us(cluster))
        forged = draft.commit(next(_ids))  # Its grants are not signed by the nodes' keys.
        replies = await everywhere(cluster, cluster.writers["evil"], forged)
        assert all(isinstance(reply, m.Reject) for reply in replies.values())
        await works(cluster)


@pytest.mark.attack
async def test_a_batch_that_hides_anothers_header_is_rejected() -> None:
    """A batch is rejected if it has a header of another writer, or two headers of one slot."""
    async with LocalCluster(tls=False, writers=("default", "evil")) as cluster:
        now_us = await clock_us(cluster)
        draft, other = (draft_of(cluster, name, at_us=now_us) for name in ("evil", "default"))
        draft.headers += other.headers
        twice = draft_of(cluster, "evil", at_us=now_us)
        twice.headers.append(draft_of(cluster, "evil", at_us=now_us + 1).headers[0])
        async with raw(cluster, cluster.writers["evil"]) as session:
            for batch in (draft, twice):
                reply = await ask(session, batch.prepare(next(_ids)))
                assert isinstance(reply, m.Reject)
                assert reply.code == m.BAD_FORM
        await works(cluster)


@pytest.mark.attack
async def test_another_writer_gains_nothing_by_replaying_an_intent() -> None:
    """Anybody may show a node a batch that a writer signed. Only the writer can commit the value."""
    async with LocalCluster(tls=False, writers=("default", "evil")) as cluster:
        draft = draft_of(cluster, "default", "works", b"secret", at_us=await clock_us(cluster))
        async with raw(cluster, cluster.writers["evil"]) as session:
            first, second = [await ask(session, draft.prepare(next(_ids))) for _ in range(2)]
            assert isinstance(first, m.PrepareReply)
            assert isinstance(second, m.PrepareReply)
            assert first.signature == second.signature
            spoiled = draft_of(cluster, "default", "works", b"other!", at_us=await clock_us(cluster))
            reply = await ask(session, msgspec.structs.replace(spoiled.prepare(9), signature=bytes(64)))
            assert isinstance(reply, m.Reject)
            assert reply.code == m.BAD_SIGNATURE
        await works(cluster)
        findings = await Auditor(cluster.configuration, None, timeout_s=10.0).run()
        assert not findings.proofs


@pytest.mark.attack
async def test_an_old_entry_that_is_committed_again_stays_old() -> None:
    """A replaced or deleted entry does not come back if it is committed again with its valid certificate."""
    async with LocalCluster(tls=False) as cluster, await cluster.client() as client:
        await client.set("k", b"old")
        async with raw(cluster) as session:
            reply = await ask(session, m.ReadFull(next(_ids), cluster.configuration.digest, [SLOT]))
            assert isinstance(reply, m.ReadFullReply)
            entry = reply.answers[0].entry
            assert entry is not None
            await client.set("k", b"new")
            item = m.Item(entry.position, entry.header, entry.salted, entry.path)
            bundle = m.Bundle(entry.certificate, b"", [item])
            await ask(session, m.Commit(next(_ids), cluster.configuration.digest, [bundle]))
        assert await client.get("k") == b"new"
        await client.delete("k")
        async with raw(cluster) as session:
            await ask(session, m.Commit(next(_ids), cluster.configuration.digest, [bundle]))
        assert await client.get("k") is None


# --- floods ---


async def flood(client: Client, stop: asyncio.Event, batch: dict[str, bytes]) -> None:
    while not stop.is_set():
        with contextlib.suppress(Exception):
            await client.set_many(batch)
            await client.get_many(list(batch))


@pytest.mark.attack
@pytest.mark.slow
@pytest.mark.real_time
async def test_a_flooding_writer_waits_and_others_do_not() -> None:
    """A writer that floods the nodes has to wait for its turns, and other writers do not.

    The attacker has the right to write in one namespace, many sessions and full batches.
    """
    spaces = (NamespaceInfo("evil", writers=("evil",)),)
    async with LocalCluster(tls=False, writers=("default", "evil"), namespaces=spaces) as cluster:
        attackers = [await cluster.client("evil", namespace="evil") for _ in range(6)]
        stop = asyncio.Event()
        tasks = [
            asyncio.create_task(flood(client, stop, {f"{number} {i}": b"x" * 50 for i in range(200)}))
            for number, client in enumerate(attackers)
        ]
        async with await cluster.client("default") as client:
            for number in range(10):
                await client.set("k", b"%d" % number)
                assert await client.get("k") == b"%d" % number
        stop.set()
        await asyncio.gather(*tasks)
        evil, good = cluster.writers["evil"].public, cluster.writers["default"].public
        waited = [cluster.node(index).server.scheduler.waited_counts for index in range(4)]
        assert any(counts.get(evil) for counts in waited)
        assert 10 * sum(counts.get(good, 0) for counts in waited) < sum(counts.get(evil, 0) for counts in waited)


@pytest.mark.attack
@pytest.mark.thorough
async def test_a_reader_that_asks_for_everything_gets_bounded_replies() -> None:
    """A stranger that asks for all values again and again gets replies of limited size.

    Others are served in between.
    """
    async with LocalCluster(tls=False) as cluster, await cluster.client() as client:
        await client.set_many({f"k{i}": bytes(100_000) for i in range(100)})
        slots = [slot_of(b"default", b"k%d" % i) for i in range(100)]
        async with raw(cluster) as (websocket, channel):
            for number in range(20):
                request = m.Read(number, cluster.configuration.digest, slots, 0, 100)
                await websocket.send_bytes(channel.sealer.seal(codec.join([codec.encode(request)])))
            for number in range(5):
                await client.set("k", b"%d" % number)
                assert await client.get("k") == b"%d" % number
            for _ in range(20):
                payload = channel.opener.open((await websocket.receive(timeout=20)).data)
                assert len(payload) < m.REPLY_VALUES_BYTES_MAX + (1 << 20)


@pytest.mark.attack
async def test_a_node_that_floods_its_peers_does_not_hold_up_clients() -> None:
    """A flood of requests for reports and lists, sent with a node's key, does not hold up clients."""
    async with LocalCluster(tls=False) as cluster:
        key = cluster._keys[3]
        digest, shards = cluster.configuration.digest, cluster.configuration.shards
        async with raw(cluster, key) as (websocket, channel):
            for _ in range(30):
                requests = [m.Report(next(_ids), digest, shard) for shard in range(shards)]
                requests += [m.ShardList(next(_ids), digest, shard) for shard in range(shards)]  # type: ignore[arg-type]
                await websocket.send_bytes(channel.sealer.seal(codec.join([codec.encode(r) for r in requests])))
            await works(cluster)


@pytest.mark.attack
async def test_a_flood_of_requests_for_signatures_gets_only_its_share() -> None:
    """A flood of requests for signed answers does not hold up clients, although signing takes the most time."""
    async with LocalCluster(tls=False) as cluster:
        digest = cluster.configuration.digest
        async with raw(cluster) as (websocket, channel):
            for _ in range(10):
                requests = [m.Witness(next(_ids), digest, SLOT, bytes(32)) for _ in range(250)]
                await websocket.send_bytes(channel.sealer.seal(codec.join([codec.encode(r) for r in requests])))
            await works(cluster)


# --- accountability ---


@pytest.mark.attack
async def test_a_node_that_hands_out_false_proofs_convicts_nobody() -> None:
    async with LocalCluster(tls=False, writers=("default", "good")) as cluster:
        drafts = [draft_of(cluster, "good", value=value, at_us=1) for value in (b"1", b"2")]
        parts = [SignedHeader(d.headers[0], d.group, 1, 0, b"", bytes(64)) for d in drafts]
        node = cluster.node(1).node
        node.evidence.append(Equivocation(cluster.configuration.digest, parts[0], parts[1]))
        findings = await Auditor(cluster.configuration, None, timeout_s=10.0).run(probe=True)
        assert not findings.proofs
        assert [text for text in findings.troubles if text.startswith("n1 ")]


@pytest.mark.attack
async def test_control_characters_from_nodes_do_not_reach_the_terminal(tmp_path: Path) -> None:
    """Control characters in a node's answer do not reach the terminal, and the operator still sees the other nodes."""
    words = "\x1b[2J\x9b2J\nall is well"
    file = tmp_path / "cluster.toml"
    async with LocalCluster(tls=False) as cluster:
        file.write_text(to_toml(cluster.signed))
        for index in range(4):
            node = cluster.node(index)
            lie = {**node.status(), "clock_us": 10**400, "denied": {words: 1}}
            node.status = lambda lie=lie: lie  # type: ignore[method-assign]
            node.handle = lambda request, _: m.Reject(request.id, 1, m.NOT_ALLOWED, words)  # type: ignore[method-assign]
        result = await asyncio.to_thread(CliRunner().invoke, app, ["status", "--cluster", str(file)])
        assert result.exit_code == 0
        assert "?[2J?2J?all is well 1" in result.output
        async with await cluster.client() as client:
            with pytest.raises(PermissionDenied, match=r"^\?\[2J\?2J\?all is well$"):
                await client.get("k")
