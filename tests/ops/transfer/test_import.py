"""An import from a real Redis server, and an export to one."""

import asyncio
import time
from contextlib import aclosing
from dataclasses import replace

import pytest

from quorumcache.cli import importing
from quorumcache.client import Client
from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.ops.transfer import fingerprints
from quorumcache.ops.transfer.export import EXPORTED, LEFT_OUT, Exporter
from quorumcache.ops.transfer.pair import DatabaseSelection
from quorumcache.ops.transfer.report import TransferReport
from quorumcache.ops.transfer.server import Server
from quorumcache.ops.transfer.writer import UNFINISHED
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import PLAIN, WITH_EXACT, serving, words
from tests.support.transfers import DATABASES, EXPIRING_FIELDS, LATER_MS, SAMPLE, Peer, paired, report_to, run_import

SPACES = WITH_EXACT
pytestmark = pytest.mark.asyncio(loop_scope="module")
LIBRARY = b"#!lua name=answers\nredis.register_function('answer', function() return 42 end)"
LARGE = [
    ("SET", "large string", bytes(range(256)) * 3, "PXAT", LATER_MS),
    ("RPUSH", "large list", *(f"item {number % 7}" * 5 for number in range(30))),
    ("SADD", "large set", *(f"{number:70}" for number in range(10))),
    ("ZADD", "large zset", *(word for number in range(10) for word in (number / 3, f"{number:70}"))),
    ("HSET", "large hash", *(f"{number:70}" for number in range(12))),
    ("PEXPIREAT", "large hash", LATER_MS),
]


async def export(cluster: Peer, report: TransferReport, to: Peer | None = None, kind: type[Server] = Server) -> bytes:
    """Return the export of a server, and load it into `to`."""
    output = bytearray()

    async def write(data: bytes) -> None:
        output.extend(data)

    with kind(cluster.address, "the cluster") as server:
        await Exporter(await server.open(), write, report).run(DATABASES, has_functions=True)
    if to is not None:
        reader, writer = await asyncio.open_unix_connection(to.address.host)
        writer.write(output + words(b"QUIT"))
        assert b"\r\n-" not in await reader.read()
        writer.close()
    return bytes(output)


async def test_all_types_arrive_and_go_back(source: Peer, target: Peer) -> None:
    await source.run(SAMPLE)
    lines, before = list[str](), await source.contents()
    await run_import(source.address, target.address, lines)
    assert await target.contents() == before == await source.contents()
    assert lines == [f"Keys written: {len(before)}. Comparing both sides.", f"Equal: {len(before)}"]
    assert [row[0] for row in await target("XPENDING", "stream", "workers", "IDLE", 3_000_000, "-", "+", 9)] == [b"4-1"]

    await source.run([("FLUSHALL",), ("RPUSH", "list", "replaced")])
    await export(target, report := report_to([]), source)
    assert await source.contents() == before
    assert report.counts == {EXPORTED: len(before)}


@pytest.mark.thorough
@pytest.mark.usefixtures("small_pages")
async def test_large_keys_arrive_and_go_back_page_by_page(source: Peer, target: Peer) -> None:
    await source.run([*SAMPLE, *LARGE])
    before = await source.contents()
    await run_import(source.address, target.address)
    assert await target.contents() == before
    await source("FLUSHALL")
    await export(target, report_to([]), source)
    assert await source.contents() == before


async def test_functions_arrive_and_go_back(source: Peer, target: Peer) -> None:
    await source("FUNCTION", "LOAD", LIBRARY)
    await run_import(source.address, target.address)
    assert await target("FCALL", "answer", 0) == 42
    await source("FUNCTION", "FLUSH")
    await export(target, report_to([]), source)
    assert await source("FCALL", "answer", 0) == 42
    await target("FUNCTION", "FLUSH")


async def test_expiring_fields_move_between_databases_of_a_gateway(target: Peer) -> None:
    """Redis 7.0 has no such fields, so the gateway is the source too."""
    await target.run([("HSET", "hash", "name", "Ada", "code", 1), EXPIRING_FIELDS])
    await run_import(target.address, target.address, chosen={0: 3})
    await target("SELECT", 3)
    assert await target("HPEXPIRETIME", "hash", "FIELDS", 2, "name", "code") == [-1, LATER_MS]
    assert words(*(str(word).encode() for word in EXPIRING_FIELDS)) in await export(target, report_to([]))


async def test_keys_of_the_cluster_are_replaced_or_deleted_only_on_request(source: Peer, target: Peer) -> None:
    await source.run([("MSET", "a", 1, "b", 1, "same", 1), ("SADD", "c", 1)])
    await target.run([("MSET", "a", 2, "c", 2, "same", 1, "extra", 2)])
    lines: list[str] = []
    with pytest.raises(QuorumCacheError, match="--overwrite"):
        await run_import(source.address, target.address, lines)
    assert await target("MGET", "a", "b", "c", "extra") == [b"2", b"1", b"2", b"2"]
    assert 'Different: database 0, key "c": a set at the source, and a string in the cluster' in lines
    assert lines[-1] == "Equal: 2. Different: 2. Only in the cluster: 1"
    await run_import(source.address, target.address, overwrite=True)
    assert await target("MGET", "a", "extra") == [b"1", b"2"]
    await run_import(source.address, target.address, delete_extra=True)
    assert await target.contents() == await source.contents()
    await source("FLUSHALL")
    with pytest.raises(Misuse, match="would empty the cluster"):
        await run_import(source.address, target.address, delete_extra=True)


@pytest.mark.thorough
async def test_the_comparison_notices_each_kind_of_difference(source: Peer, target: Peer) -> None:
    await source.run(SAMPLE)
    await run_import(source.address, target.address)
    changes = {
        "text": ("PEXPIREAT", "text", LATER_MS + 1),
        "empty": ("DEL", "empty"),
        "list": ("LMOVE", "list", "list", "LEFT", "RIGHT"),
        "set": ("SREM", "set", ""),
        "zset": ("ZINCRBY", "zset", 1e-15, "a"),
        "hash": ("HPEXPIREAT", "hash", LATER_MS, "FIELDS", 1, "name"),
        "stream": ("XCLAIM", "stream", "workers", "bob", 0, "5-1", "JUSTID"),
        "unused": ("XSETID", "unused", "1-1"),
        "trimmed": ("XACK", "trimmed", "group", "5-5"),
    }
    await target.run(list(changes.values()))
    lines: list[str] = []
    async with paired(source.address, target.address, lines) as pair:
        with pytest.raises(QuorumCacheError, match="differs"):
            await importing.compare(pair)
    assert sorted(line.split('"')[1] for line in lines[:-1]) == sorted(changes)


async def test_the_dry_run_and_the_import_name_the_same_keys_beyond_the_limits(
    source: Peer, target: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fingerprints, "STRING_BYTES_MAX", 1 << 20)
    item, name = fingerprints.ITEM_BYTES_MAX, fingerprints.ITEM_KEY_BYTES_MAX
    await source.run(
        [
            ("MSET", "", 1, "k" * 1025, 1, "k" * 1024, 1),
            ("SETRANGE", "string", 1 << 20, "x"),
            ("RPUSH", "list", "fits", bytes(item)),
            ("ZADD", "zset", 1, bytes(name)),
            ("XADD", "stream", "*", "field", bytes(item)),
        ]
    )
    checked, copied = list[str](), list[str]()
    async with paired(source.address, target.address, checked) as pair:
        with pytest.raises(QuorumCacheError, match="cannot move: 6"):
            await importing.dry_run(pair.source, pair.selection, pair.report)
    assert await target.contents() == {}
    with pytest.raises(QuorumCacheError, match="incomplete"):
        await run_import(source.address, target.address, copied)
    assert sorted(checked[:-1]) == sorted(copied[1:-1])
    assert list(await target.contents()) == [(0, b"k" * 1024)]


@pytest.mark.thorough
async def test_items_that_pass_the_dry_run_fit(source: Peer, target: Peer) -> None:
    item, name = fingerprints.ITEM_BYTES_MAX - 1024, fingerprints.ITEM_KEY_BYTES_MAX - 1024
    await source.run([("HSET", "hash", bytes(name), bytes(item - name)), ("ZADD", "zset", 1, bytes(name))])
    await run_import(source.address, target.address)
    assert await target.contents() == await source.contents()


async def test_a_database_that_the_cluster_lacks_needs_another_number(source: Peer, target: Peer) -> None:
    await source.run([("SET", "first", 1), ("SELECT", 9), ("SET", "key", 9)])
    with pytest.raises(Misuse, match="--select 0,9=1"):
        await run_import(source.address, target.address)
    await run_import(source.address, target.address, lines := list[str](), chosen={9: 3})
    assert list(await target.contents()) == [(3, b"key")]
    assert lines[0] == "Database 0 is not selected. Its keys: 1"
    with pytest.raises(Misuse, match="the same"):
        DatabaseSelection(DATABASES, {1: 0, 2: 0})


@pytest.mark.thorough
async def test_keys_that_expire_during_the_import_are_no_difference(source: Peer, target: Peer) -> None:
    now_ms = int(time.time() * 1000)
    await source.run([("SET", number, 1, "PXAT", now_ms + 5 * number) for number in range(200)])
    await run_import(source.address, target.address)
    await asyncio.sleep(max(0, now_ms / 1000 + 1.1 - time.time()))
    assert await target.contents() == {}


async def test_a_user_who_may_only_read_can_import_and_hidden_keys_are_named(source: Peer, target: Peer) -> None:
    rights = ("+@read", "+@connection", "+info", "+time", "+function|list", "-memory")
    await source.run([("MSET", "open", 1, "secret", 2), ("ACL", "SETUSER", "ann", "on", ">pass", "~o*", *rights)])
    with pytest.raises(Misuse, match="refuses the login") as raised:
        await run_import(replace(source.address, user=b"ann", password=b"s3cret"), target.address)
    assert "s3cret" not in str(raised.value)
    with pytest.raises(QuorumCacheError, match="incomplete"):
        await run_import(replace(source.address, user=b"ann", password=b"pass"), target.address, lines := list[str]())
    assert lines[1].startswith('Cannot move: database 0, key "secret"')
    assert list(await target.contents()) == [(0, b"open")]


async def test_a_replica_without_its_primary_is_refused(source: Peer, target: Peer) -> None:
    await source("REPLICAOF", "127.0.0.1", target.address.port)  # A gateway does not replicate.
    try:
        with pytest.raises(QuorumCacheError, match="lost its primary"):
            await run_import(source.address, target.address)
    finally:
        await source("REPLICAOF", "NO", "ONE")


@pytest.mark.usefixtures("small_pages")
async def test_the_export_leaves_out_a_key_that_it_cannot_read_whole(source: Peer, target: Peer) -> None:
    await target.run([LARGE[1], ("RPUSH", "half", 1), ("SADD", UNFINISHED, "half"), ("SET", "whole", 1)])

    class Busy(Server):
        async def ask(self, database: int, commands: list[tuple[object, ...]]) -> list[object]:
            if commands and commands[0][0] == "LRANGE":
                await target("LMOVE", "large list", "large list", "LEFT", "RIGHT")
            return await super().ask(database, commands)

    await export(target, report := report_to([]), source, Busy)
    assert report.counts == {EXPORTED: 1, LEFT_OUT: 2}
    assert list(await source.contents()) == [(0, b"whole")]


@pytest.mark.thorough
async def test_a_full_cluster_stops_the_import(source: Peer) -> None:
    await source.run([("SET", number, bytes(50_000)) for number in range(60)])
    async with (
        LocalCluster(tls=False, namespaces=WITH_EXACT, bytes_max=1 << 20) as cluster,
        serving(await cluster.client(), maxmemory_policy="noeviction") as gateway,
    ):
        with pytest.raises(QuorumCacheError, match="is full"):
            await run_import(source.address, Peer(gateway.port).address)


async def test_a_plain_database_takes_strings_hashes_and_sets(source: Peer, client: Client) -> None:
    await source.run([("SET", "a", 1, "PXAT", LATER_MS), ("HSET", "h", "f", 1), ("SADD", "s", 1), ("RPUSH", "l", 1)])
    async with serving(client, databases=PLAIN) as gateway, aclosing(Peer(gateway.port)) as plain:
        await plain.empty()
        with pytest.raises(QuorumCacheError, match="incomplete"):
            await run_import(source.address, plain.address, lines := list[str]())
        assert lines[0].startswith('Refused: database 0, key "l"')
        assert lines[-1] == "Equal: 3. Missing in the cluster: 1"
        await plain.empty()


async def test_the_export_has_the_exact_keys_of_python_programs(source: Peer, target: Peer, client: Client) -> None:
    await client.namespace("exact").set("string", b"value")
    await export(target, report_to([]), source)
    found = {key: value for (_, key), (_, _, value) in (await source.contents()).items()}
    assert found == {b"string": b"value"}
