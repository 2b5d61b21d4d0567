"""An import never makes its source evict, and reads sources as hosted services offer them."""

import asyncio
import re
import shutil
import ssl
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio

from quorumcache.errors import InvalidProof, QuorumCacheError
from quorumcache.net.serving.http_server import free_ports
from quorumcache.ops.transfer.follower import ServerFollower
from tests.support.real_redis import real_redis
from tests.support.redis_gateway import WITH_EXACT
from tests.support.transfers import SAMPLE, Peer, paired, run_import

SPACES = WITH_EXACT
pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.usefixtures("redis_socket")]
KEYS = b"\xfe\x00\x00\x08greeting\x05hello"


@pytest_asyncio.fixture(loop_scope="module")
async def cache() -> AsyncIterator[Peer]:
    """A server that evicts. Its statistics of latency would take memory for each new command."""
    with real_redis("--maxmemory-policy", "allkeys-lru", "--latency-tracking", "no") as path:
        async with aclosing(Peer(path)) as peer:
            await peer.run([("SET", f"page:{number}", bytes(40_000)) for number in range(20)])
            yield peer


async def leave_room(cache: Peer, room_kib: int) -> None:
    await cache.aclose()  # This frees the buffers of the connection.
    used = int(re.findall(rb"used_memory:(\d+)", await cache("INFO", "memory"))[0])
    await cache("CONFIG", "SET", "maxmemory", used + (room_kib << 10))


async def test_a_nearly_full_source_keeps_all_keys(cache: Peer, target: Peer) -> None:
    await cache.run([("SET", "long", bytes(range(256)) * 3000), ("RPUSH", "list", *[bytes(8000)] * 80)])
    await leave_room(cache, 500)
    await run_import(cache.address, target.address)
    await cache("CONFIG", "SET", "maxmemory", 0)
    assert (await cache("DBSIZE"), await target.contents() == await cache.contents()) == (22, True)


@pytest.mark.parametrize("room_kib", [200, 500])
async def test_what_does_not_fit_into_the_room_is_not_read(cache: Peer, target: Peer, room_kib: int) -> None:
    await cache("HSET", "hash", "field", bytes(800_000))
    await leave_room(cache, room_kib)
    lines: list[str] = []
    with pytest.raises(QuorumCacheError) as raised:
        await run_import(cache.address, target.address, lines)
    assert "maxmemory" in str(raised.value) + "".join(lines)
    assert await cache("DBSIZE") == 21


async def test_an_eviction_stops_the_import(cache: Peer, target: Peer) -> None:
    await leave_room(cache, 5000)
    async with paired(cache.address, target.address, []) as pair:
        await leave_room(cache, -200)
        await leave_room(cache, 5000)
        with pytest.raises(QuorumCacheError, match="has evicted"):
            await pair.source.key_counts()


async def test_a_user_without_dangerous_commands_can_import(source: Peer, target: Peer) -> None:
    await source.run([*SAMPLE, ("ACL", "SETUSER", "app", "on", ">example", "~*", "&*", "+@all", "-@dangerous")])
    address = replace(source.address, user=b"app", password=b"example")
    async with paired(address, target.address, []) as pair, ServerFollower(pair) as follower:
        await follower.copier.copy_all()
        await source("SET", "late", 1)
        await follower.catch_up(is_thorough=True)
    assert await target.contents() == await source.contents()


@pytest.mark.thorough
async def test_all_primaries_of_a_redis_cluster_are_copied_and_followed(target: Peer) -> None:
    keys = [b"a", b"b", b"{a}x", b"{b}x", b"{}b", b"x{b", b"}{c}"]
    async with AsyncExitStack() as stack:
        first, peer = peers = await two_shards(stack, (), ())
        await first("FLUSHALL")
        await peer("FLUSHALL")

        async def increment_all() -> None:
            for key in keys:
                await peers[await peer("CLUSTER", "KEYSLOT", key) // 8192]("INCR", key)

        await increment_all()
        await run_import(peer.address, target.address)
        async with paired(peer.address, target.address, []) as pair, ServerFollower(pair) as follower:
            await follower.copier.copy_all()
            await increment_all()
            await follower.catch_up(is_thorough=True)
    assert await target("MGET", *keys) == [b"2"] * len(keys)


async def cluster_node(stack: AsyncExitStack, *more: object) -> tuple[Peer, int]:
    """Start a node of a Redis Cluster, and return it with the port of its bus."""
    port, bus = free_ports(2)
    options = ("--bind", "127.0.0.1", "--port", port, "--cluster-port", bus, "--repl-diskless-sync-delay", 0, *more)
    stack.enter_context(real_redis("--cluster-enabled", "yes", *map(str, options)))
    return await stack.enter_async_context(aclosing(Peer(port))), bus


async def until_shown(peer: Peer, text: bytes, *command: str) -> None:
    async with asyncio.timeout(60):
        while text not in await peer(*command):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def two_shards(stack: AsyncExitStack, *options: tuple[object, ...]) -> list[Peer]:
    """Start a cluster whose first node has the key b, and whose second has the key a."""
    (first, bus), (second, _) = [await cluster_node(stack, *each) for each in options]
    for at, peer in enumerate((first, second)):
        await peer("CLUSTER", "ADDSLOTSRANGE", 8192 * at, 8192 * at + 8191)
    await second("CLUSTER", "MEET", "127.0.0.1", first.address.port, bus)
    for peer, key in ((first, "b"), (second, "a")):
        await until_shown(peer, b"state:ok", "CLUSTER", "INFO")
        await peer("SET", key, key)
    return [first, second]


@pytest.mark.thorough
async def test_only_the_named_node_may_be_behind_a_forwarded_port(target: Peer) -> None:
    """Another Redis answers at the port that the node lists, as on a developer's machine."""
    async with AsyncExitStack() as stack:
        stranger, _ = await cluster_node(stack)
        forwarded, other = await two_shards(stack, ("--cluster-announce-port", stranger.address.port), ())
        with pytest.raises(QuorumCacheError, match=r"another server answers .* reaches all shards"):
            await run_import(other.address, target.address)
        await run_import(forwarded.address, target.address)
    assert await target("MGET", "a", "b") == [b"a", b"b"]


@pytest.mark.thorough
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
async def test_all_nodes_may_have_the_certificate_of_the_named_host(target: Peer, tmp_path: Path) -> None:
    make = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out crt -subj /CN=x"
    make += " -addext subjectAltName=DNS:localhost"
    await asyncio.to_thread(subprocess.run, make.split(), cwd=tmp_path, check=True, capture_output=True)
    ports, crt = free_ports(2), tmp_path / "crt"
    files = ("--tls-cert-file", crt, "--tls-ca-cert-file", crt, "--tls-key-file", tmp_path / "key")
    options = (*files, "--tls-cluster", "yes", "--tls-auth-clients", "no")
    async with AsyncExitStack() as stack:
        peer, _ = await two_shards(stack, *((*options, "--tls-port", port) for port in ports))
        address = replace(peer.address, port=ports[0], tls=ssl.create_default_context(cafile=crt))
        with pytest.raises(QuorumCacheError, match="not trusted"):
            await run_import(address, target.address)
        await run_import(replace(address, host="localhost"), target.address)
    assert await target("MGET", "a", "b") == [b"a", b"b"]


@pytest.mark.thorough
async def test_a_named_replica_is_read_and_followed_in_place_of_its_primary(target: Peer) -> None:
    async with AsyncExitStack() as stack:
        (primary, _), (replica, bus) = await two_shards(stack, (), ()), await cluster_node(stack)
        await primary("CLUSTER", "MEET", "127.0.0.1", replica.address.port, bus)
        await until_shown(replica, b"state:ok", "CLUSTER", "INFO")
        await replica("CLUSTER", "REPLICATE", await primary("CLUSTER", "MYID"))
        await until_shown(replica, b"master_link_status:up", "INFO")
        async with paired(replica.address, target.address, []) as pair, ServerFollower(pair) as follower:
            await follower.copier.copy_all()
            await primary.run([("SET", "b", "late"), ("WAIT", 1, 60_000)])
            await follower.catch_up(is_thorough=True)
        assert b"cmdstat_scan" not in await primary("INFO", "commandstats")
    assert await target("MGET", "a", "b") == [b"a", b"late"]


def note(when: int) -> bytes:
    """Return a module's note with an integer, a string and a double. `when` is 1 before the keys, and 2 after them."""
    return b"\xf7\x81\xba\x7b\xac\x79\xd9\xa8\x74\x01\x02%c\x02\x41\x00\x05\x02ab\x04%b\x00" % (when, bytes(8))


def rdb_with(body: bytes) -> bytes:
    data, checksum = b"REDIS0009\xfa\x0aredis-bits\xc0\x40" + body + b"\xff", 0
    for byte in data:
        checksum ^= byte
        for _ in range(8):
            checksum = checksum >> 1 ^ (0x95AC9329AC4BC9B5 if checksum & 1 else 0)
    return data + checksum.to_bytes(8, "little")


@pytest.mark.parametrize("body", [note(1) + KEYS, KEYS + note(2) * 2], ids=["before", "after"])
async def test_notes_of_modules_and_a_long_tmpdir_do_not_stop_a_file(
    target: Peer, tmp_path: Path, body: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    (directory := tmp_path / ("long" * 30)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    (file := tmp_path / "dump.rdb").write_bytes(rdb_with(body))
    await run_import(file, target.address)
    assert await target("GET", "greeting") == b"hello"
    file.write_bytes(rdb_with(body).replace(b"hello", b"jello"))
    with pytest.raises(InvalidProof, match="damaged"):
        await run_import(file, target.address)
