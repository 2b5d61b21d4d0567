"""A write is dropped if its client gives up before the commit, and only then (state/departures.py)."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from quorumcache.gateway.redis import RedisGateway
from quorumcache.gateway.redis.state import departures
from quorumcache.redis_store.executor import commits
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import WITH_EXACT, Raw, serving, words

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway() -> AsyncIterator[RedisGateway]:
    async with (
        LocalCluster(namespaces=WITH_EXACT, tls=False) as cluster,
        serving(await cluster.client(), script_s_max=30) as gateway,
    ):
        yield gateway


async def length_of(gateway: RedisGateway, key: bytes) -> bytes:
    other = await Raw.open(gateway.port)
    try:
        return await other.line(words(b"LLEN", key))
    finally:
        await other.close()


@pytest.mark.parametrize(("client", "length"), [("gives up", b":0"), ("never waits", b":1"), ("sends more", b":2")])
async def test_only_a_client_that_has_waited_loses_its_write_by_closing(
    gateway: RedisGateway, monkeypatch: pytest.MonkeyPatch, client: str, length: bytes
) -> None:
    raw, key, stage = await Raw.open(gateway.port), client.encode(), commits._stage
    push = words(b"RPUSH", key, b"x" * 20_000)

    async def stage_slowly(*arguments: Any) -> Any:
        monkeypatch.setattr(commits, "_stage", stage)
        while client != "never waits" and not gateway.departures._waiting:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        if client != "never waits":
            raw.writer.write(words(b"RPUSH", key, b"x") if client == "sends more" else b"")
            raw.writer.write_eof()
        await asyncio.sleep(2 * departures.WAITED_S_MIN)
        return await stage(*arguments)

    monkeypatch.setattr(commits, "_stage", stage_slowly)
    raw.writer.write(push)
    if client == "never waits":
        raw.writer.write_eof()
    assert (b"nothing was written" in await raw.rest()) == (client == "gives up")
    await raw.close()
    assert await length_of(gateway, key) == length


@pytest.mark.real_time
async def test_a_script_is_dropped_if_its_client_gives_up_while_it_runs(
    gateway: RedisGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event loop stands still meanwhile, so the gateway has to look at the socket."""
    raw, run = await Raw.open(gateway.port), gateway.lua.run

    def run_until_the_client_has_gone(source: bytes, keys: Any, argv: Any, ask: Any, *rest: Any) -> Any:
        def ask_or_leave(command: list[bytes]) -> Any:
            if command[0] != b"ping":
                return ask(command)
            if gateway.departures._waiting:
                raw.writer.write_eof()
            return int(bool(gateway.departures._waiting))

        return run(source, keys, argv, ask_or_leave, *rest)

    monkeypatch.setattr(gateway.lua, "run", run_until_the_client_has_gone)
    script = b"while redis.call('ping') == 0 do end return redis.call('rpush', KEYS[1], 1)"
    assert b"nothing was written" in await raw.rest(words(b"EVAL", script, b"1", b"by script"))
    await raw.close()
    assert await length_of(gateway, b"by script") == b":0"
