"""Waiting commands, transactions and subscriptions behave as on a real Redis server."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import product
from random import Random

import pytest

from quorumcache.client import Client
from quorumcache.gateway.redis import RedisGateway
from quorumcache.gateway.redis.execution.table import COMMANDS
from tests.support.real_redis import SERVER, Connection, Reply, real_redis
from tests.support.redis_gateway import WITH_EXACT, serving

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(SERVER is None, reason="there is no redis-server to compare with"),
]
SPACES = WITH_EXACT

#: A waiting command -> what it needs before, and what serves it. Commands are separated by semicolons.
WAITS = {
    "BLPOP k 0": ("", "RPUSH k v"),
    "BRPOP other k 0": ("", "RPUSH k v"),
    "BLMPOP 0 1 k LEFT": ("", "RPUSH k v"),
    "BLMOVE k other LEFT RIGHT 0": ("", "RPUSH k v"),
    "BRPOPLPUSH other k 0": ("", "RPUSH other v"),
    "BZPOPMIN k 0": ("", "ZADD k 1 v"),
    "BZPOPMAX other k 0": ("", "ZADD k 1 v"),
    "BZMPOP 0 1 k MIN": ("", "ZADD k 1 v"),
    "XREAD BLOCK 0 STREAMS k $": ("XADD k 1 f v", "XADD k 9 f v"),
    "XREADGROUP GROUP g c BLOCK 0 STREAMS k >": ("XGROUP CREATE k g $ MKSTREAM", "XADD k 9 f v"),
}
CHANGES = [
    "DEL k",
    "SET k v",
    "DEL k; HSET k f v",
    "MULTI; DEL k; RPUSH k v; EXEC",
    "MULTI; DEL k; ZADD k 1 v; EXEC",
    "MULTI; DEL k; XADD k 5 f v; EXEC",
    "MULTI; DEL k; RPUSH k v; DEL k; EXEC",
    "MULTI; DEL k; XGROUP CREATE k g $ MKSTREAM; EXEC",
    "RPUSH new v; RENAME new k",
    "RENAME k new",
    "MOVE k 1",
    "FLUSHDB",
    "PEXPIRE k 1; WAIT-FOR-EXPIRY",
    "XGROUP DESTROY k g",
]


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with real_redis() as path:
        yield path


def run(connection: Connection, commands: str) -> None:
    for command in filter(None, commands.split("; ")):
        while command == "WAIT-FOR-EXPIRY" and connection.ask(b"EXISTS", b"k").content != b"0":
            time.sleep(0.002)
        connection.ask(*command.encode().split())


def is_waiting(near: Connection) -> bool:
    return b" flags=b" in near.ask(b"CLIENT", b"LIST").content


def begin_wait(waiter: Connection, near: Connection, wait: str) -> None:
    waiter.send(*wait.encode().split())
    deadline_s = time.monotonic() + 30
    while not is_waiting(near):
        assert time.monotonic() < deadline_s, f"{wait} does not wait"
        time.sleep(0.002)


def reply_to_wait(address: str | int, wait: str, change: str, changer: str | int, is_due: bool = False) -> list[Reply]:
    """Return the waiting command's reply after `change`, or else a null and its reply after it was served."""
    before, serve = WAITS[wait]
    with Connection(address) as waiter, Connection(address) as near, Connection(changer) as other:
        run(other, f"DEL k other new; SELECT 1; DEL k; SELECT 0; {before}")
        begin_wait(waiter, near, wait)
        run(other, change)
        if is_due or not is_waiting(near):
            return [waiter.read()]
        run(other, f"DEL {serve.split()[1]}; {serve}")
        return [Reply("_", None), waiter.read()]


def compare_waits(server: str, port: int, changer: int, cases: list[tuple[str, str]]) -> None:
    with Connection(server) as real:
        is_old = real.version() < (7, 2)
    for wait, change in cases:
        expected = reply_to_wait(server, wait, change, server)
        found = reply_to_wait(port, wait, change, changer, is_due=len(expected) == 1)
        if is_old and expected[-1].mark == "-":  # Redis 7.0 says UNBLOCKED.
            expected, found = ([Reply(each.mark, None) for each in side] for side in (expected, found))
        assert found == expected, (wait, change)


async def test_xreadgroup_fails_when_its_stream_ends_at_any_gateway(
    server: str, gateway: RedisGateway, client: Client
) -> None:
    cases = [([*WAITS][-1], change) for change in ("DEL k", "SET k v", "PEXPIRE k 1; WAIT-FOR-EXPIRY")]
    await asyncio.to_thread(compare_waits, server, gateway.port, gateway.port, cases)
    async with serving(client) as other:
        await asyncio.to_thread(compare_waits, server, gateway.port, other.port, cases[:1])


async def test_a_waiting_move_fails_if_its_destination_has_another_type(server: str, gateway: RedisGateway) -> None:
    await asyncio.to_thread(compare_waits, server, gateway.port, gateway.port, [("BRPOPLPUSH other k 0", "SET k v")])


@pytest.mark.nightly
@pytest.mark.thorough
@pytest.mark.timeout(600)
async def test_each_waiting_command_meets_each_change_of_its_key(server: str, gateway: RedisGateway) -> None:
    blocking = {name for name, command in COMMANDS.items() if "blocking" in command.flags}
    assert {wait.split()[0].lower().encode() for wait in WAITS} == blocking
    await asyncio.to_thread(compare_waits, server, gateway.port, gateway.port, list(product(WAITS, CHANGES)))


async def on_both(server: str, gateway: RedisGateway, talk: Callable[[str | int], list[object]]) -> None:
    found, expected = await asyncio.to_thread(talk, gateway.port), talk(server)
    for ours, theirs in zip(found, expected, strict=True):
        assert ours == theirs


async def test_client_unblock(server: str, gateway: RedisGateway) -> None:
    def talk(address: str | int) -> list[object]:
        with Connection(address) as waiter, Connection(address) as near:
            unblock = b"CLIENT", b"UNBLOCK", waiter.ask(b"CLIENT", b"ID").content
            seen: list[object] = [near.ask(*unblock), near.ask(*unblock, b"x")]
            for options in ([], [b"timeout"], [b"ERROR"]):
                begin_wait(waiter, near, "BLPOP nothing 0")
                seen += [near.ask(*unblock, *options), waiter.read()]
        return seen

    await on_both(server, gateway, talk)


@pytest.mark.parametrize("mode", [b"OFF", b"SKIP"])
async def test_subscriptions_are_confirmed_without_replies(server: str, gateway: RedisGateway, mode: bytes) -> None:
    def talk(address: str | int) -> list[object]:
        with Connection(address) as connection:
            connection.send(b"CLIENT", b"REPLY", mode)
            return [connection.ask(word, b"a") for word in (b"SUBSCRIBE", b"UNSUBSCRIBE")]

    await on_both(server, gateway, talk)


async def test_multi_queues_the_same_commands(server: str, gateway: RedisGateway) -> None:
    with Connection(server) as real:
        infos = [real.ask(b"COMMAND", b"INFO", name).content[0].content for name in COMMANDS]
    # Redis checks the name of a subcommand before it queues the command. The gateway checks it in EXEC.
    arities = {info[0].content: abs(int(info[1].content)) for info in infos if info and not info[9].content}

    def talk(address: str | int) -> list[object]:
        seen: list[object] = []
        for name, arity in arities.items():
            with Connection(address) as connection:
                connection.ask(b"MULTI")
                seen.append((name, connection.ask(name, *[b"1"] * (max(arity, abs(COMMANDS[name].arity)) - 1))))
        with Connection(address) as connection:
            return [*seen, *(connection.ask(*each.split()) for each in (b"MULTI", b"EXEC now", b"PING"))]

    await on_both(server, gateway, talk)


SUBSCRIPTIONS = [
    f"{kind}{word} {name}" for kind in ("", "P", "S") for word in ("SUBSCRIBE", "UNSUBSCRIBE") for name in "ab"
]
OBSERVATIONS = ["PUBLISH a 1", "SPUBLISH a 2", "SPUBLISH b 3", "PUBSUB NUMPAT", "PUBSUB NUMSUB a b"]
OBSERVATIONS += ["PUBSUB SHARDNUMSUB a b", "PUBSUB SHARDCHANNELS a*", "PUBSUB CHANNELS b"]


@pytest.mark.parametrize("protocol", [b"2", pytest.param(b"3", marks=pytest.mark.thorough)])
async def test_random_subscriptions_in_and_out_of_transactions(
    server: str, gateway: RedisGateway, protocol: bytes
) -> None:
    def talk(address: str | int) -> list[object]:
        draw, seen = Random(protocol), list[object]()
        with ExitStack() as stack:
            listener, other = (stack.enter_context(Connection(address)) for _ in range(2))
            for number in range(40):
                if number % 8 == 0:
                    listener.ask(b"RESET")
                    listener.ask(b"HELLO", protocol)
                commands = [draw.choice([*SUBSCRIPTIONS, "ECHO x"]) for _ in range(2)]
                for command in ["MULTI", *commands, "EXEC"] if number % 4 == 0 else commands:
                    seen.append((command, listener.ask(*command.encode().split())))
                seen.append((command := draw.choice(OBSERVATIONS), reply := other.ask(*command.encode().split())))
                if "PUBLISH" in command:
                    seen += [listener.read() for _ in range(int(reply.content))]
            listener.ask(b"RESET")
        return seen

    await on_both(server, gateway, talk)


async def test_commands_that_move_data_point_to_import_and_export(gateway: RedisGateway) -> None:
    def talk() -> None:
        with Connection(gateway.port) as ours:
            for command in ("DUMP k", "restore k 0 x", "REPLICAOF NO ONE", "PSYNC ? -1", "SYNC", "FUNCTION DUMP"):
                mark, text = ours.ask(*command.encode().split())
                assert (mark, b"quorumcache import" in text, b"quorumcache export" in text) == ("-", True, True)

    await asyncio.to_thread(talk)


async def test_command_info_has_the_key_specifications_of_redis(server: str, gateway: RedisGateway) -> None:
    def described(connection: Connection, name: bytes) -> object:
        info = connection.ask(b"COMMAND", b"INFO", name).content[0].content
        if not info or info[9].content:
            return None
        specs = [dict(zip(spec[::2], spec[1::2], strict=True)) for _, spec in info[8].content]
        flags = [sorted(spec[Reply("$", b"flags")].content) for spec in specs]
        searches = [(spec[Reply("$", b"begin_search")], spec[Reply("$", b"find_keys")]) for spec in specs]
        return info[3:6], Reply("+", b"movablekeys") in info[2].content, flags, searches

    def talk() -> None:
        with Connection(server) as real, Connection(gateway.port) as ours:
            names = [name for name in COMMANDS if described(real, name) not in (None, described(ours, name))]
            # Redis 7.0 wrongly says that SINTERSTORE reads its destination.
            assert names == [] or (names == [b"sinterstore"] and real.version() < (8, 0))

    await asyncio.to_thread(talk)
