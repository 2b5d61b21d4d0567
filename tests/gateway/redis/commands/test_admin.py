"""Operators can watch, configure and close connections (docs/reference/redis-gateway.md)."""

import asyncio
from typing import Any

import pytest
from redis.asyncio import Redis

from quorumcache.client import Client
from quorumcache.gateway.redis import RedisGateway
from tests.support.redis_gateway import Raw, refused, serving, words

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_monitor_shows_commands_but_no_passwords(raw: Any) -> None:
    monitor, other = await raw(), await raw()
    await monitor.ask(b"MONITOR\r\n", b"+OK\r\n")
    await other.line(b"SELECT 2\r\nAUTH secret\r\n" + words(b"GET", b'a"\n\xff'))
    lines = [await monitor.line(b"") for _ in range(3)]
    assert [line.split(b"] ")[1] for line in lines] == [b'"SELECT" "2"', b'"AUTH" "(redacted)"', rb'"GET" "a\"\n\xff"']
    assert b" [2 127.0.0.1:" in lines[2]


async def test_config_set_is_all_or_nothing_and_configures_the_slow_log(gateway: RedisGateway) -> None:
    async with Redis(port=gateway.port) as r:
        await r.config_set("slowlog-log-slower-than", 0, "slowlog-max-len", 2)
        with refused("immutable"):
            await r.config_set("slowlog-max-len", 9, "port", 1)
        await r.get("k" * 130)
        newest, _ = await r.slowlog_get()
        assert newest["command"] == b"GET " + b"k" * 128 + b"... (2 more bytes)"


async def test_client_reply_silences_commands_but_runs_them(raw: Any) -> None:
    sent = b"ECHO a\nCLIENT REPLY SKIP\nECHO b\nECHO c\nCLIENT REPLY OFF\nSET quiet d\nCLIENT REPLY ON\nGET quiet\n"
    await (await raw()).ask(sent, b"$1\r\na\r\n$1\r\nc\r\n+OK\r\n$1\r\nd\r\n")


async def test_client_kill_needs_all_filters_to_match(raw: Any) -> None:
    operator, other = await raw(), await raw()
    number = int((await other.line(b"CLIENT ID\n"))[1:])
    await other.ask(b"CLIENT KILL ID %d\n" % number, b":0\r\n")
    await operator.ask(b"CLIENT KILL ID %d TYPE pubsub\nCLIENT KILL ID %d\n" % (number, number), b":0\r\n:1\r\n")
    assert await other.rest() == b""


async def test_acl_and_wait_describe_the_gateway(client: Client) -> None:
    async with serving(client, password="secret") as gateway, Redis(port=gateway.port, password="secret") as r:
        assert await r.acl_whoami() in ("default", b"default")
        user = await r.acl_getuser("default")
        assert user["enabled"]
        assert "secret" not in str(user)
        with refused("one user"):
            await r.acl_deluser("default")
        assert await r.wait(1, 0) == 2


async def test_a_huge_value_gets_an_error_and_the_connection_stays(raw: Any) -> None:
    connection = await raw()
    await connection.ask(b"MULTI\n" + words(b"RPUSH", b"k", bytes(3 << 20)), b"+OK\r\n")
    assert b"at most 1 MiB" in await connection.line(b"")
    assert (await connection.line(b"EXEC\n")).startswith(b"-EXECABORT")


async def test_a_reply_above_the_memory_limit_arrives_whole_if_the_client_reads(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that keeps reading stays connected, even if the whole reply takes longer than `GRACE_S`.

    The test sets 4 s, so that a pause of a busy machine does not look like a client that has stopped reading.
    """
    monkeypatch.setattr("quorumcache.net.serving.slow_clients.GRACE_S", 4.0)
    async with serving(client, replies_bytes_max=1 << 20) as gateway:
        connection = await Raw.open(gateway.port, receive_bytes=1 << 18)
        await connection.ask(
            words(b"EVAL", b"local t = {} for i = 1, 24 do t[i] = ARGV[1] end return t", b"0", bytes(1 << 20)),
            b"*24\r\n",
        )
        for _ in range(24):
            await connection.ask(b"", b"$1048576\r\n%b\r\n" % bytes(1 << 20))
            await asyncio.sleep(0.3)
        await connection.close()
