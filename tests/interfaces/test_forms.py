"""Each stored form, small and large, through each reader: the size changes neither an answer nor an error's place."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, unquote_to_bytes

import pytest
from redis.exceptions import ResponseError

from quorumcache import CannotOpen, Client, DeadLettered, InvalidValue
from quorumcache.cli.exit_codes import EXIT_OTHER
from quorumcache.core.config import amend
from quorumcache.core.types import envelopes
from quorumcache.core.types.envelopes import MAGIC, NO_PREAMBLE, TAGGED, Preamble, preamble_of
from quorumcache.driver.values import envelope
from quorumcache.files.data_keys import write_data_keys
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from tests.interfaces.cluster import REFUSED, SharedCluster, interfaces_for
from tests.interfaces.forms import (
    DATA_KEYS,
    ERROR,
    FORMS,
    MISS,
    OTHER_DATA_KEYS,
    SIZES,
    SPACES,
    TTL_S,
    VALUE,
    Stored,
    Writers,
    store_all,
    verdict,
)
from tests.support.backups import redis_over, run_beside
from tests.support.changing_cluster import live

each_place = pytest.mark.parametrize(("space", "size"), [(space.name, size) for space in SPACES for size in SIZES])
_read_only: dict[tuple[SharedCluster, str, str], tuple[str, dict[str, Stored]]] = {}


async def fill(shared: SharedCluster, space: str, size: str) -> tuple[str, dict[str, Stored]]:
    """Store each form under a new prefix. Return the prefix, and the keys by form."""
    prefix = shared.new_name() + "/"
    writers = Writers(shared.client.namespace(space), shared.stranger.namespace(space))
    return prefix, await store_all(writers, prefix, size)


async def filled(shared: SharedCluster, space: str, size: str) -> tuple[str, dict[str, Stored]]:
    """Do `fill` once, for all tests that only read."""
    if (shared, space, size) not in _read_only:
        _read_only[shared, space, size] = await fill(shared, space, size)
    return _read_only[shared, space, size]


async def seen_by(read: Callable[[str], Awaitable[Any]], keys: dict[str, Stored], judge: Any = verdict) -> dict:
    """Return what `read` sees of each form. `judge` takes the key and the result."""
    seen = {}
    for form, stored in keys.items():
        try:
            found = await read(stored.name)
        except CannotOpen:
            found = REFUSED
        except ResponseError as error:
            found = REFUSED if "data key" in str(error) else error
        seen[form] = ERROR if found is REFUSED else judge(stored, found)
    return seen


def expected(keys: dict[str, Stored]) -> dict[str, str]:
    return {form: FORMS[form].seen for form in keys}


def exists(stored: Stored, found: Any) -> str:
    return VALUE if found else MISS


def has_ttl(stored: Stored, found: Any) -> str:
    return MISS if found is None else VALUE if 0 < found <= TTL_S else repr(found)


def test_each_form_has_a_row(shared: SharedCluster) -> None:
    async def stored_bytes() -> list[bytes]:
        client = shared.client.namespace("default")
        names = [key.name for size in SIZES for key in (await filled(shared, "default", size))[1].values()]
        return [client._operations.bytes_of(b"", await client.read(name))[:200] for name in names]

    starts = shared.run(stored_bytes())
    constants = {name: value for name, value in (vars(envelopes) | vars(envelope)).items() if type(value) is bytes}
    lacking = {name for name, value in constants.items() if value.startswith(MAGIC)}
    assert {name for name in lacking if not any(constants[name] in start for start in starts)} == set()
    for part in Preamble.__struct_fields__:
        assert any(getattr(preamble_of(start), part) != getattr(NO_PREAMBLE, part) for start in starts), part


def test_only_the_parser_takes_a_preamble_apart() -> None:
    source = Path(envelopes.__file__).parents[2]
    parsing = re.compile(r"(startswith|removeprefix)\((\w+\.)?(TAGGED|ORIGIN|WAITING|DELETED)\b|ENVELOPE\.unpack")
    parsers = {file.name for file in source.rglob("*.py") if parsing.search(file.read_text())}
    assert parsers == {"envelopes.py", "envelope.py"}


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize(
    ("space", "interface"),
    [(x.name, each) for x in SPACES for each in interfaces_for("get", x.name) if each != "redis"],
)
def test_reads(shared: SharedCluster, space: str, size: str, interface: str) -> None:
    async def check() -> None:
        _, keys = await filled(shared, space, size)
        for call, judge in (("get", verdict), ("exists", exists), ("ttl", has_ttl)):
            if interface in interfaces_for(call, space):
                seen = await seen_by(partial(shared.ask, space, interface, call), keys, judge)
                assert seen == expected(keys), call

    shared.run(check())


@each_place
def test_each_loader_gets_its_own_result(shared: SharedCluster, space: str, size: str) -> None:
    async def check() -> None:
        _, keys = await filled(shared, space, size)
        seen = {form: verdict(stored, await stored.load()) for form, stored in keys.items() if stored.load}
        assert set(seen.values()) == {VALUE}, seen

    shared.run(check())


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("reader", ["client", "scope", "near", "near with staleness"])
def test_a_read_of_many_keys_names_the_unreadable_one(shared: SharedCluster, size: str, reader: str) -> None:
    async def check() -> None:
        _, keys = await filled(shared, "secret", size)
        client = shared.client.namespace("secret")
        cache = {"near": client.near(), "near with staleness": client.near(staleness=5)}.get(reader, client)
        for _ in range(2):
            with pytest.raises(CannotOpen) as raised:
                async with client.scope() if reader == "scope" else nullcontext():
                    await cache.get_many([stored.name for stored in keys.values()])
            assert list(raised.value.failed) == [keys["unreadable"].name]

    shared.run(check())


@each_place
def test_redis_reads(shared: SharedCluster, space: str, size: str) -> None:
    redis = shared.redis[space]

    async def in_multi(name: str) -> Any:
        return (await redis.pipeline().get(name).execute())[0]

    async def first_of_many(name: str) -> Any:
        return (await redis.mget(name, "other"))[0]

    def has_length(stored: Stored, found: Any) -> str:
        return {0: MISS, len(stored.value): VALUE}.get(found, repr(found))

    def has_start(stored: Stored, found: Any) -> str:
        return {b"": MISS, stored.value[:50]: VALUE}.get(found, repr(found))

    async def check() -> None:
        _, keys = await filled(shared, space, size)
        assert await seen_by(redis.exists, keys, exists) == expected(keys)
        assert await seen_by(partial(shared.ask, space, "redis", "ttl"), keys, has_ttl) == expected(keys)
        if space != "exact" and size == "large":  # Only exact databases read pages, and others say so.
            keys = {form: stored for form, stored in keys.items() if FORMS[form].seen != VALUE}
        for read in (redis.get, first_of_many, *[in_multi] * (space == "exact")):
            assert await seen_by(read, keys) == expected(keys), read
        assert await seen_by(redis.strlen, keys, has_length) == expected(keys)
        assert await seen_by(lambda name: redis.getrange(name, 0, 49), keys, has_start) == expected(keys)

    shared.run(check())


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("interface", ["redis", "client"])
def test_append_continues_what_get_shows(shared: SharedCluster, size: str, interface: str) -> None:
    async def check() -> None:
        for form, stored in (await fill(shared, "exact", size))[1].items():
            whole = (stored.value if FORMS[form].seen == VALUE else b"") + b"1"
            assert await shared.ask("exact", interface, "append", stored.name) == len(whole), form
            for reader in ("client", "redis"):
                found = await shared.ask("exact", reader, "get", stored.name)
                assert verdict(stored._replace(value=whole), found) == VALUE, form

    shared.run(check())


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("call", ["add", "incr", "transaction"])
def test_add_and_incr_replace_what_get_sees_as_missing(shared: SharedCluster, size: str, call: str) -> None:
    async def check() -> None:
        exact = shared.client.namespace("exact")
        calls = {
            "add": lambda key: exact.add(key, b"1"),
            "incr": exact.incr,
            "transaction": lambda key: exact.transact(lambda t: t.incr(key)),
        }
        for form, stored in (await fill(shared, "exact", size))[1].items():
            with suppress(InvalidValue):
                await calls[call](stored.name)
            assert (await exact.get(stored.name) == b"1") == (FORMS[form].seen != VALUE), form

    shared.run(check())


@each_place
@pytest.mark.parametrize("interface", ["redis", "client"])
def test_a_deletion_ends_each_form(shared: SharedCluster, space: str, size: str, interface: str) -> None:
    """That includes the results that the deleting interface sees as missing."""

    async def check() -> None:
        prefix, keys = await fill(shared, space, size)
        for stored in keys.values():
            await shared.ask(space, interface, "delete", stored.name)
        assert (await shared.client.namespace(space).scan(prefix)).keys == []
        assert {await stored.load() for stored in keys.values() if stored.load} == {b"again"}

    shared.run(check())


def test_redis_refuses_a_long_string_that_would_pass_for_a_labelled_result(shared: SharedCluster) -> None:
    async def check() -> None:
        redis, name, long = shared.redis["exact"], shared.new_name(), b"x" * SIZES["large"]
        await redis.set(name, TAGGED)
        for write in (redis.set(name, TAGGED + long), redis.append(name, long)):
            with pytest.raises(ResponseError, match="cannot begin with"):
                await write
        assert await redis.get(name) == TAGGED
        await redis.set(name, long)
        with pytest.raises(ResponseError, match="cannot begin with"):
            await redis.setrange(name, 0, TAGGED)

    shared.run(check())


@each_place
def test_a_mirror(shared: SharedCluster, space: str, size: str) -> None:
    async def check() -> None:
        prefix, keys = await filled(shared, space, size)
        async with shared.client.namespace(space).mirror(prefix) as mirror:

            async def read(name: str) -> Any:
                return mirror.get(name)

            assert await seen_by(read, keys) == expected(keys)

    shared.run(check())


@each_place
def test_a_watch(shared: SharedCluster, space: str, size: str) -> None:
    """An unreadable value raises once, and the other events still come."""

    async def check() -> None:
        client = shared.client.namespace(space)
        async with client.watch("django:", values=True) as watch:
            prefix, keys = await fill(shared, space, size)
            values: dict[str, Any] = {}
            async with asyncio.timeout(60):
                while len(values) < len(keys):
                    try:
                        event = await anext(watch)
                    except CannotOpen as error:
                        values |= dict.fromkeys(error.failed, REFUSED)
                    else:
                        if event.key.startswith(prefix) and not event.deleted:
                            values[event.key] = event.value

        async def read(name: str) -> Any:
            return values[name]

        assert await seen_by(read, keys) == expected(keys)

    shared.run(check())


async def events_of(shared: SharedCluster, space: str, prefix: str) -> AsyncIterator[tuple[str, Any]]:
    """Yield the name and data of each event of a feed."""
    options: Any = {"headers": {"Accept": "text/event-stream"}, "read_bufsize": 8 << 20}
    async with shared.http.get(f"/v1/{space}/?prefix={quote(prefix)}", **options) as feed:
        name = ""
        async for line in feed.content:
            field, _, text = line.decode().rstrip("\n").partition(": ")
            if field == "event":
                name = text
            elif field == "data":
                yield name, json.loads(text)


@each_place
def test_a_feed(shared: SharedCluster, space: str, size: str) -> None:
    async def check() -> None:
        prefix, keys = await filled(shared, space, size)
        values = {}
        async with aclosing(events_of(shared, space, prefix)) as events:
            async for name, data in events:
                if name == "ready":
                    break
                if name == "put":
                    values[unquote(data["key"])] = REFUSED if "error" in data else unquote_to_bytes(data["value"])

        async def read(name: str) -> Any:
            return values.get(name)

        assert await seen_by(read, keys) == expected(keys)

    shared.run(check())


@pytest.mark.parametrize(("space", "size"), [(space, size) for space in ("default", "secret") for size in SIZES])
def test_the_copy_of_an_outbox(shared: SharedCluster, space: str, size: str, tmp_path: Path) -> None:
    async def check() -> None:
        prefix, keys = await filled(shared, space, size)
        async with await shared.cluster.client(namespace=space, data_keys=DATA_KEYS) as client:
            site = client.outbox(tmp_path, keep={space: [prefix]})
            await site.flush(timeout=60)
            assert await seen_by(site.get, keys) == expected(keys)

    shared.run(check())


@pytest.mark.parametrize("size", SIZES)
def test_an_edit_of_an_unreadable_value_holds_up_no_other_change(
    shared: SharedCluster, size: str, tmp_path: Path
) -> None:
    async def check() -> None:
        prefix = shared.new_name()
        async with await shared.cluster.client(namespace="secret", data_keys=DATA_KEYS) as client:
            site = client.outbox(tmp_path, keep={"secret": [prefix]})
            await site.flush(timeout=60)
            await shared.stranger.namespace("secret").set(f"{prefix}a", b"x" * SIZES[size])
            await site.set(f"{prefix}a", b"mine")
            await site.set(f"{prefix}b", b"mine")
            with suppress(DeadLettered):
                await site.flush(timeout=60)
            assert await client.get(f"{prefix}b") == b"mine"

    shared.run(check())


@pytest.mark.parametrize("size", SIZES)
def test_clear_spares_a_row_whose_key_only_begins_alike(shared: SharedCluster, size: str) -> None:
    async def check() -> None:
        prefix, client = shared.new_name(), shared.client.namespace("default")
        value = b"x" * SIZES[size]

        @client.cached(key=prefix + ":{number}", cache_timeout=60, version=1)
        async def compute(number: object) -> bytes:
            return value

        for _ in range(2):
            await compute("7:menu")
        row = await FORMS["waiting write"].store(Writers(client, client), f"{prefix}:7:cart", value)
        await compute.clear()
        assert (await client.scan(prefix)).keys == [row.name]

    shared.run(check())


@each_place
@pytest.mark.parametrize("command", ["restore", "keep-data"])
async def test_a_copy_under_another_signature(space: str, size: str, command: str, tmp_path: Path) -> None:
    """It leaves out the results with an origin. A row of write-behind loses its version, or is left out too."""
    async with live(tmp_path, namespaces=SPACES, is_new=True, op_time_us=20_000_000) as cluster:
        cluster.founded.write(place := tmp_path / "cluster")
        write_data_keys(place / "data.keys", DATA_KEYS)
        options = ("--cluster", place, "--key", place / "keys/writer-alice.key", "--data-keys", place / "data.keys")

        def client_of(writer: str, data_keys: Any = DATA_KEYS) -> Client:
            return Client(cluster.signed, key=cluster.founded.writers[writer], namespace=space, data_keys=data_keys)

        async with client_of("bob") as bob, client_of("bob", OTHER_DATA_KEYS) as stranger:
            keys = await store_all(Writers(bob, stranger), "key:", size)
            if command == "restore":
                await run_beside("backup", place / "backup", "--cluster", place)
                await bob.delete_prefix("key:")
                await run_beside("restore", place / "backup", *options, code=8 if "unreadable" in keys else 0)
            else:
                await cluster.change(amend.rotate_key(cluster.configuration, "bob", SigningKey.generate().public))
                cluster.write_files(place / "cluster.toml")
                keep_data = partial(run_beside, "admin", "keep-data", "bob.1", "--until-epoch", 1, *options)
                if "unreadable" in keys:
                    assert "add that key" in await keep_data(code=EXIT_OTHER)
                    async with client_of("alice", OTHER_DATA_KEYS) as alice:
                        await alice.get(keys["unreadable"].name)  # The deletion frees the pages that it has seen.
                        await alice.delete(keys["unreadable"].name)
                await keep_data()
                await cluster.change(amend.revoke_writer(cluster.configuration, "bob.1"))

        # Only a restore of a plain key joins the pages, and so can take the version out.
        keeps_row = size == "small" or (command == "restore" and space != "exact")
        left_out = {"origin", "origin and tags", "unreadable", *["waiting write"] * (not keeps_row)}
        async with client_of("alice") as alice:
            assert set((await alice.scan("key:")).keys) == {keys[form].name for form in keys.keys() - left_out}
            assert await seen_by(alice.get, keys) == expected(keys) | dict.fromkeys(left_out & keys.keys(), MISS)
            if keeps_row:  # With its version, the row would hide the later writes of its key.
                name, operations = keys["waiting write"].name, alice._operations
                assert preamble_of(operations.bytes_of(operations.slot(name), await alice.read(name))) == NO_PREAMBLE


async def test_the_right_to_a_prefix_is_enough_to_see_and_delete_a_gateways_long_string() -> None:
    """That right leaves out the string's pages, so its root decides."""
    rights = {"shop": ["read+write+delete:exact/shop:"], "office": ["read+write+delete:exact"]}
    async with LocalCluster(f=0, tls=False, rights=rights) as cluster:
        shop = await cluster.client("shop", namespace="exact")
        async with redis_over(await cluster.client("office")) as office, redis_over(shop) as redis:
            await office.set("shop:1", b"x" * SIZES["large"])
            assert await shop.exists("shop:1")
            assert (await redis.exists("shop:1"), await redis.strlen("shop:1")) == (1, SIZES["large"])
            assert (await redis.delete("shop:1"), await office.exists("shop:1")) == (1, 0)
