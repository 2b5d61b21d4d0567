"""Function libraries are data: all gateways see the same ones, and they outlive each gateway."""

import asyncio
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from redis.asyncio import Redis
from redis.exceptions import RedisError

from quorumcache.client import Client
from quorumcache.gateway.redis import RedisGateway
from quorumcache.gateway.redis.lua import libraries
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.redis_store.keyspace.view import View
from tests.gateway.redis.exact_gateway import DATABASES, client, gateway
from tests.support.redis_gateway import refused, serving

__all__ = ["client", "gateway"]

pytestmark = pytest.mark.asyncio(loop_scope="module")
INDEX = b"\0\xfefunctions"
#: The records of one library in the first version of the format. Every later version has to read them.
SAMPLE = {
    INDEX: b"\x92\x01\x81\xc4\x03old\x93\xc4\x20" + bytes(32) + b"\x5e\x91\xc4\x01f",
    INDEX + b":old": b"\x94\x01\xc4\x03old\xc4\x44#!lua name=old\nredis.register_function('f', function() return 7 end)"
    b"\x91\x93\xc4\x01f\xc0\x91\xc4\x09no-writes",
}


def library(name: str, **bodies: str) -> str:
    lines = [f"redis.register_function('{each}', function(keys, args) {body} end)" for each, body in bodies.items()]
    return "\n".join([f"#!lua name={name}", *lines])


@pytest_asyncio.fixture(loop_scope="module")
async def r(gateway: RedisGateway) -> AsyncIterator[Any]:
    async with Redis(port=gateway.port, protocol=2) as connected:
        await connected.function_flush()
        yield connected


async def stored(client: Client) -> list[Any]:
    return sorted([key async for key in client.within("locks").keys(INDEX)])


async def test_a_library_outlives_its_gateway_and_flushall_and_changes_everywhere(r: Any, client: Client) -> None:
    await r.function_load(library("counting", add="return redis.call('incr', keys[1])"))
    await r.flushall()
    async with serving(client, databases=DATABASES) as other, Redis(port=other.port) as far:
        assert (await far.fcall("add", 1, "n"), await r.fcall("add", 1, "n")) == (1, 2)
        await far.function_load(library("counting", add="return redis.call('incrby', keys[1], 10)"), replace=True)
    assert (await r.fcall("add", 1, "n"), await r.keys()) == (12, [b"n"])
    await r.function_delete("counting")
    assert await stored(client) == []


async def test_a_function_that_fails_changes_nothing(r: Any) -> None:
    await r.function_load(library("a", f="redis.call('set', keys[1], 1) error('no')"))
    with refused(r"user_function:2: no script: f, on @user_function:2"):
        await r.fcall("f", 1, "unchanged")
    assert not await r.exists("unchanged")


async def test_a_transaction_or_pipeline_can_load_and_call(r: Any) -> None:
    for number, is_transaction in enumerate((True, False)):
        steps = r.pipeline(transaction=is_transaction)
        steps.function_load(library("a", f=f"redis.call('set', keys[1], {number}) return {number}"), replace=True)
        assert await steps.fcall("f", 1, "k").get("k").execute() == [b"a", number, b"%d" % number]


async def test_a_gateway_with_plain_databases_has_the_same_libraries(r: Any, client: Client) -> None:
    async with serving(client, databases={0: DatabaseNames("default")}) as other, Redis(port=other.port) as plain:
        await plain.function_load(library("a", f="return args[1]"))
        assert await plain.fcall("f", 0, "x") == await r.fcall("f", 0, "x") == b"x"


async def test_libraries_of_the_first_format_are_read(r: Any, client: Client) -> None:
    for key, record in SAMPLE.items():
        await client.namespace("locks", serializer="bytes").set(key, record)
    assert await r.fcall_ro("f", 0) == 7


@pytest.mark.parametrize("record", [b"", b"\x92\x02\x80", b"\x92\x01\x81\xc4\x01a\x00"])
async def test_an_unreadable_index_is_never_overwritten_except_by_flush(r: Any, client: Client, record: bytes) -> None:
    await client.namespace("locks", serializer="bytes").set(INDEX, record)
    with refused("damaged, or a later version"):
        await r.function_load(library("a", f="return 1"))
    await r.function_flush()
    assert await r.function_list() == []


async def test_a_library_beyond_a_limit_changes_nothing(r: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libraries, "LIBRARIES_MAX", 1)
    await r.function_load(library("a", f="return 1"))
    huge = (
        "#!lua name=a\nredis.register_function{function_name='f', callback=function() end, description=('x'):rep(1e6)}"
    )
    for source in (library("b", g=""), library("c" * 2000, g=""), library("a", **{"g" * 70_000: ""}), huge):
        with refused("the limit is"):
            await r.function_load(source, replace=True)
    assert (await r.fcall("f", 0), len(await r.function_list())) == (1, 1)


async def check_after_races(r: Any, client: Client, seed: int) -> None:
    """Change libraries through two gateways, and stop one in the middle. Check that index and records agree."""
    draw = Random(seed)

    async def change(port: int, names: list[str]) -> None:
        async with Redis(port=port, retry=None) as own:
            for name in names:
                try:
                    if draw.random() < 0.2:
                        await own.function_delete(name)
                    else:
                        await own.function_load(library(name, **{draw.choice("fghijk"): ""}), replace=True)
                except RedisError:
                    continue  # The function is another library's, the library is gone, or the gateway has stopped.

    port = r.get_connection_kwargs()["port"]
    async with serving(client, databases=DATABASES) as other:
        doomed = asyncio.create_task(change(other.port, draw.choices("ab", k=20)))
        await asyncio.gather(*(change(port, [name] * 2) for name in "cdef"))
    await doomed
    listed = await r.function_list()
    functions = [function[1] for each in listed for function in each[5]]
    assert len(functions) == len(set(functions)) == (await r.function_stats())[3][1][3], "functions"
    assert [key for key in await stored(client) if key != INDEX] == [INDEX + b":" + each[1] for each in listed], "keys"


@pytest.mark.thorough
async def test_races_and_stops_leave_the_index_and_the_records_in_agreement(r: Any, client: Client) -> None:
    for seed in range(3):
        await check_after_races(r, client, seed)


@pytest.mark.thorough
async def test_the_check_catches_changes_that_ignore_conflicts(
    r: Any, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = libraries.Libraries._write

    def write_blindly(self: libraries.Libraries, view: View, contents: Any) -> None:
        write(self, view, contents)
        view.read.clear()

    monkeypatch.setattr(libraries.Libraries, "_write", write_blindly)
    with pytest.raises(AssertionError, match=r"functions|keys"):  # noqa: PT012
        for seed in range(10):
            await check_after_races(r, client, seed)
    for key in await stored(client):
        await client.within("locks").delete(key)
