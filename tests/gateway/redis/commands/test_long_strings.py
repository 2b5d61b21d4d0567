"""Strings above 1 MiB are stored in pages, and behave like short ones."""

import random
from pathlib import Path
from typing import Any

import pytest
from redis.asyncio import Redis

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo, amend, to_toml
from quorumcache.core.model import DELETE
from quorumcache.driver.pipeline import run_pipeline
from quorumcache.driver.values.envelope import ROOT_KINDS
from quorumcache.files.key_files import write_key_file
from quorumcache.gateway.redis import RedisGateway
from quorumcache.gateway.redis.commands import bitmaps
from quorumcache.gateway.redis.commands.plain import strings as plain
from quorumcache.redis_store.errors import DAMAGED, ErrorReply
from quorumcache.redis_store.executor.checks import pages_below
from quorumcache.redis_store.executor.store import read_record
from quorumcache.redis_store.keyspace import view
from quorumcache.redis_store.records import BODY_AT, Record
from quorumcache.redis_store.structures import long_string
from quorumcache.redis_store.structures.long_string import STRING_BYTES_MAX, STRING_PAGE_BYTES
from quorumcache.redis_store.structures.tree import PagedList
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from sim.product.checkers.in_memory import InMemory
from tests.support.backups import redis_over, run_beside
from tests.support.changing_cluster import live
from tests.support.redis_gateway import WITH_EXACT, refused, serving

SPACES = WITH_EXACT
on_cluster = pytest.mark.asyncio(loop_scope="module")
LONG = random.Random(1).randbytes((1 << 20) + 1)
#: A root and its pages in the first format of strings in pages. Later versions have to read them.
SAMPLE_ROOT = bytes.fromhex(
    "c1717201026a5112f8723b053c1ded744a0000000300000002000000000000001c00000000000000000000000000000000c16120737472"
    "696e6720696e20706167657394491095cf0000447b54c60c93cf0000336c3f96877f0000008200919204c405464952535404919206c403"
    "656e64"
)
SAMPLE_PAGES = {
    "00ff706a5112f8723b053c1ded744a447b54c60c93": b"sthe first page, ",
    "00ff706a5112f8723b053c1ded744a336c3f96877f": b"sthe second",
    "00ff706a5112f8723b053c1ded744a000000000000": b"k",
}


def shrink(monkeypatch: pytest.MonkeyPatch, patches_bytes: int = 40) -> None:
    for name, value in (("STRING_PAGE_BYTES", 16), ("SHORT_BYTES_MAX", 24), ("PATCHES_BYTES_MAX", patches_bytes)):
        monkeypatch.setattr(long_string, name, value)
    monkeypatch.setattr(bitmaps, "_PIECE_BITS", 100)


def any_command(draw: random.Random) -> tuple[object, ...]:
    key, other = draw.sample("abc", 2)
    text = draw.choice((b"\0", b"\xff", b"\xc1qr\x01", draw.randbytes(3))) * draw.choice((0, 1, 4, 17))
    first, last, bit = draw.randint(-150, 150), draw.randint(-150, 150), draw.randrange(1200)
    unit = draw.choice(("bit", "byte"))
    return draw.choice(
        (
            ("set", key, text, *draw.choice(((), ("keepttl",), ("px", 5000), ("get",)))),
            ("append", key, text),
            ("setrange", key, abs(first), text),
            ("setbit", key, bit, bit % 2),
            ("bitfield", key, "incrby", "i33", bit, first, "get", "u9", abs(last)),
            ("bitop", draw.choice(("and", "or", "xor")), key, key, other),
            ("bitcount", key, first, last, unit),
            ("bitpos", key, bit % 2, *draw.choice(((), (first,), (first, last, unit)))),
            ("getrange", key, first, last),
            (draw.choice(("get", "strlen", "pttl", "type", "getdel", "llen", "incr")), key),
            (draw.choice(("rename", "renamenx", "copy", "mget")), key, other),
        )
    )


@pytest.mark.parametrize("patches_bytes", [1, 40, 400])
def test_pages_change_no_reply_and_no_event(patches_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def results() -> tuple[list[object], int]:
        draw, redis, found = random.Random(patches_bytes), InMemory(), list[object]()
        for _ in range(1000):
            reply = redis.run(*(words := any_command(draw)))
            found.append((words, str(reply), redis.view.events))
        return found, len(redis.pages)

    whole, no_pages = results()
    shrink(monkeypatch, patches_bytes)
    paged, pages_count = results()
    assert no_pages == 0 < pages_count
    assert paged == whole


def test_a_command_reads_and_writes_only_the_pages_that_it_touches() -> None:
    """It also reads the first page, which shows whether the string counts as missing."""
    redis = InMemory()
    redis.run("set", "k", LONG * 2)
    for words, reads_count in (
        (("strlen", "k"), 1),
        (("append", "k", "more"), 1),
        (("setrange", "k", 100, "other"), 1),
        (("setbit", "k", 8 << 20, 1), 2),
        (("getrange", "k", STRING_PAGE_BYTES - 5, STRING_PAGE_BYTES + 5), 2),
        (("bitcount", "k", -9, -1), 2),
    ):
        assert not isinstance(redis.run(*words), ErrorReply)
        assert (len(redis.view.snapshot.pages), len(redis.view.pages)) == (reads_count, 0), words
    written_count = 0
    for _ in range(100):
        redis.run("append", "k", b"x" * 1000)
        written_count += len(redis.view.new_pages())
    assert 0 < written_count < 20


def test_a_sparse_bitmap_takes_little_memory_up_to_the_limit() -> None:
    redis = InMemory()
    assert redis.run("setbit", "k", 8 * STRING_BYTES_MAX - 1, 1) == 0
    assert (redis.run("strlen", "k"), redis.run("getrange", "k", -2, -1)) == (STRING_BYTES_MAX, b"\0\1")
    assert redis.run("memory", "usage", "k") < 2000
    for words in (("setbit", "k", 8 * STRING_BYTES_MAX, 1), ("append", "k", "x"), ("setrange", "k", 1 << 29, "x")):
        assert "maximum allowed size" in str(redis.run(*words))


def test_the_first_format_stays_readable_and_is_no_list_for_older_gateways() -> None:
    redis = InMemory()
    redis.roots[redis.database.string_slot(b"k")] = Record(SAMPLE_ROOT)
    redis.pages = {redis.database.hidden_slot(bytes.fromhex(key)): page for key, page in SAMPLE_PAGES.items()}
    assert redis.run("get", "k") == b"the FIRST page, the second" + bytes(44) + b"end"
    assert ROOT_KINDS[SAMPLE_ROOT[4]] == "list"
    pages: Any = type("NoPages", (), {"take_decoded": lambda self: None})()
    with pytest.raises(ErrorReply, match=DAMAGED):
        PagedList(pages, SAMPLE_ROOT[BODY_AT:])


def test_a_damaged_root_gives_an_error_or_a_string() -> None:
    redis, draw = InMemory(), random.Random(2)
    for _ in range(500):
        root, at = bytearray(SAMPLE_ROOT), draw.randrange(BODY_AT + 18, len(SAMPLE_ROOT))
        root[at] = draw.randrange(256)
        redis.roots[redis.database.string_slot(b"k")] = Record(bytes(root))
        redis.pages = {redis.database.hidden_slot(bytes.fromhex(key)): page for key, page in SAMPLE_PAGES.items()}
        reply = redis.run(*draw.choice((("get", "k"), ("setrange", "k", 20, bytes(9000)))))
        assert isinstance(reply, bytes | int) or str(reply) == DAMAGED


@on_cluster
async def test_a_long_string_comes_back_by_every_way_and_python_refuses_it(
    gateway: RedisGateway, client: Client
) -> None:
    async with Redis(port=gateway.port, socket_timeout=None) as r:
        assert await r.set("long", LONG, ex=1000)
        assert await r.get("long") == LONG
        assert await r.pipeline().get("long").type("long").object("encoding", "long").execute() == [
            LONG,
            b"string",
            b"raw",
        ]
        assert await r.eval("return #redis.call('get', KEYS[1])", 1, "long") == len(LONG)
        assert (await r.mget("long", *["none"] * 5, *map(str, range(4096))))[:2] == [LONG, None]
        assert [key async for key in r.scan_iter("long", count=10_000, _type="string")] == [b"long"]
        exact = client.namespace("exact")
        assert await exact.get("long") == LONG
        assert await r.strlen("long") == len(LONG)
        assert await r.set("long", "short")
        assert await exact.get("long") == b"short"


@on_cluster
async def test_get_follows_a_string_that_changes_and_misses_one_that_lost_a_page(
    gateway: RedisGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink(monkeypatch)
    database, read_long_string = gateway.databases[0], plain._read_long_string
    slot, old, new = database.string_slot(b"changing"), b"old" * 30, b"new" * 30
    async with Redis(port=gateway.port, socket_timeout=None) as r:
        await r.set("changing", old)
        outdated = await database.strings.read(slot, full=True)
        await r.set("changing", new)
        await gateway.executor.sweeper.free(at_once=True)
        monkeypatch.setattr(plain, "_read_long_string", lambda call, slot, _: read_long_string(call, slot, outdated))
        assert await r.get("changing") == new
        page = (await pages_below(database, await read_record(database, slot)) or [])[0]
        await run_pipeline(database.strings, [database.strings.write_request(page, DELETE)])
        assert await r.get("changing") is None


@on_cluster
async def test_the_copies_of_long_strings_in_one_step_are_bounded(
    gateway: RedisGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink(monkeypatch)
    monkeypatch.setattr(view, "JOINED_BYTES_MAX", 250)
    monkeypatch.setattr("quorumcache.redis_store.executor.attempt.JOINED_BYTES_MAX", 250)
    async with Redis(port=gateway.port, socket_timeout=None) as r:
        pipe = r.pipeline(transaction=False).set("many", b"x" * 100)
        for _ in range(8):
            pipe.get("many")
        assert await pipe.execute() == [True, *[b"x" * 100] * 8]
        with refused("MiB of long strings"):
            await r.bitop("or", "result", *["many"] * 3)


async def test_a_lowered_limit_of_values_holds_for_whole_strings() -> None:
    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact", value_bytes_max=100_000)], tls=False) as cluster,
        redis_over(await cluster.client()) as r,
    ):
        for words in (("set", "k", LONG), ("setbit", "k", 16 << 20, 1), ("append", "k", LONG[:100_001])):
            with refused("limit is 100000"):
                await r.execute_command(*words)


@pytest.mark.thorough
async def test_full_nodes_evict_cold_long_strings_with_their_pages() -> None:
    async with (
        LocalCluster(namespaces=[NamespaceInfo("exact", "exact")], bytes_max=6 << 20, tls=False) as cluster,
        serving(await cluster.client(), maxmemory_policy="allkeys-lru") as gateway,
        Redis(port=gateway.port, socket_timeout=None) as r,
    ):
        for number in range(9):
            await r.set(f"page {number}", LONG)
        assert await r.mget("page 0", "page 8") == [None, LONG]


@pytest.mark.thorough
async def test_a_long_string_survives_a_restore_and_a_revocation(tmp_path: Path) -> None:
    place, new, spaces = tmp_path / "c", SigningKey.generate(), (NamespaceInfo("exact", "exact"),)
    async with live(tmp_path, namespaces=spaces, is_new=True, op_time_us=20_000_000) as cluster:

        async def change(function: Any, *arguments: object) -> None:
            await cluster.change(function(cluster.configuration, *arguments))
            (place / "cluster.toml").write_text(to_toml(cluster.signed))

        cluster.founded.write(place)
        write_key_file(place / "new.key", new, role="writer")
        key = ("--cluster", place, "--key", place / "keys/writer-alice.key")
        async with Client(cluster.signed, key=cluster.founded.writers["alice"]) as alice, redis_over(alice) as r:
            await r.set("long", LONG)
            await r.append("long", "patch")
            await r.setbit("sparse", 100_000_000, 1)
            await run_beside("backup", place / "backup", "--cluster", place)
            await run_beside("verify", place / "backup", "--cluster", place)
            await r.delete("long", "sparse")
            await run_beside("restore", place / "backup", *key)
            assert await r.get("long") == LONG + b"patch"
        await change(amend.set_limits, "bob", {"keys_max": 1000})
        await change(amend.rotate_key, "alice", new.public)
        await run_beside("admin", "keep-data", "alice.2", "--until-epoch", 1, *key[:3], place / "new.key")
        await change(amend.revoke_writer, "alice.2")
        async with Client(cluster.signed, key=new) as client, redis_over(client) as r:
            assert (await r.get("long"), await r.bitpos("sparse", 1)) == (LONG + b"patch", 100_000_000)
