"""Seeded imports that crash, lose connections, or follow a changing source. Broken variants must be caught."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest
from redis import ResponseError

from quorumcache.errors import QuorumCacheError
from quorumcache.ops.transfer import changes, writer
from quorumcache.ops.transfer.comparison import SHORTFALLS
from quorumcache.ops.transfer.copier import KEPT
from quorumcache.ops.transfer.follower import ServerFollower
from quorumcache.ops.transfer.server import Command, Disturbed, Server
from quorumcache.ops.transfer.writer import UNFINISHED
from tests.support.redis_gateway import WITH_EXACT
from tests.support.transfers import LATER_MS, Peer, paired, run_import

SPACES = WITH_EXACT
pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.usefixtures("small_pages")]
_WRITES = ("SET", "MULTI", "SETRANGE", "RPUSH", "SADD", "SREM", "HSET", "ZADD", "XADD", "XGROUP", "DEL", "PEXPIREAT")


class Crash(BaseException):
    """The end of the importing process."""


def random_command(rng: random.Random) -> tuple[Any, ...]:
    kind, number = rng.choice("slhzex"), rng.randrange(2)
    key, word = f"{kind}{number}", lambda: str(rng.randrange(12)).ljust(70 * number, ".")
    many = [word() for _ in range(2 * rng.randint(1, 4))]
    if rng.random() < 0.15:
        return rng.choice(
            [("DEL", key), ("PEXPIREAT", key, LATER_MS), ("PERSIST", key), ("MOVE", key, 3), ("RENAME", key, "s0")]
        )
    return rng.choice(
        {
            "s": [("SET", key, word()), ("APPEND", key, "".join(many))],
            "l": [("RPUSH", key, *many), ("LPUSH", key, *many), ("LPOP", key, 2), ("RPOP", key), ("LSET", key, 1, 0)],
            "h": [("HSET", key, *many), ("HDEL", key, word())],
            "z": [("ZADD", key, rng.random(), word(), 1, word()), ("ZPOPMIN", key)],
            "e": [("SADD", key, *many), ("SREM", key, word())],
            "x": [
                ("XADD", key, "MAXLEN", 4, f"{rng.randrange(3)}-*", *many[:2]),
                ("XADD", key, "2-*", *many[:2]),
                ("XGROUP", "CREATE", key, f"g{rng.randrange(2)}", 0, "MKSTREAM"),
                ("XREADGROUP", "GROUP", "g0", word(), "COUNT", 2, "STREAMS", key, ">"),
                ("XAUTOCLAIM", key, "g0", "heir", 0, 0, "COUNT", 1),
                ("XACK", key, "g0", f"2-{rng.randrange(4)}"),
                ("XDEL", key, f"2-{rng.randrange(6)}"),
            ],
        }[kind]
    )


async def change(source: Peer, rng: random.Random, count: int) -> None:
    for _ in range(count):
        with contextlib.suppress(ResponseError):  # The key is missing, or has another type.
            await source(*random_command(rng))


def failing(rng: random.Random, rate: float, *faults: BaseException) -> type[Server]:
    """Return a kind of connection that breaks after a random part of some writes."""

    class Failing(Server):
        async def ask_once(self, database: int, commands: Sequence[Command]) -> list[Any]:
            if commands and commands[0][0] in _WRITES and rng.random() < rate:
                await super().ask_once(database, commands[: rng.randint(0, len(commands))])
                self.close()
                raise rng.choice(faults)
            return await super().ask_once(database, commands)

    return Failing


async def import_with_crashes(source: Peer, target: Peer, seed: int) -> None:
    """After each crash, a key has to be whole, missing or marked. In the end, all have to be there."""
    rng = random.Random(seed)
    await change(source, rng, 80)
    await source("RPUSH", "long", *(f"{number:70}" for number in range(20)))
    wanted = await source.contents()
    for rate in (0.3, 0.2, 0.2, 0.1, 0):
        with contextlib.suppress(Crash):
            await run_import(source.address, target.address, kind=failing(rng, rate, Crash(), Disturbed("cut")))
        present = await target.contents()
        for (database, key), value in present.items():
            marked = present.get((database, UNFINISHED), (0, 0, ()))[2]
            assert key == UNFINISHED or key in marked or value == wanted[database, key], "half a key"
    assert present == wanted


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(2))
async def test_an_interrupted_import_leaves_no_half_key_and_can_be_repeated(
    source: Peer, target: Peer, seed: int
) -> None:
    await import_with_crashes(source, target, seed)


@pytest.mark.thorough
async def test_an_import_that_does_not_mark_large_keys_is_caught(
    source: Peer, target: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = Server.ask

    async def without_marks(self: Server, database: int, commands: Sequence[Command]) -> list[Any]:
        return await ask(self, database, [each for each in commands if each[:2] != ("SADD", UNFINISHED)])

    monkeypatch.setattr(Server, "ask", without_marks)
    with pytest.raises(AssertionError, match="half a key"):  # noqa: PT012
        for seed in range(10):
            await asyncio.gather(source.empty(), target.empty())
            await import_with_crashes(source, target, seed)


@contextlib.asynccontextmanager
async def following(
    source: Peer, target: Peer, kind: type[Server] = Server
) -> AsyncIterator[tuple[ServerFollower, Any]]:
    """Yield a follower that has made its first copy, and the counts of its report."""
    async with paired(source.address, target.address, [], kind=kind) as pair, ServerFollower(pair) as follower:
        await follower.copier.copy_all()
        yield follower, pair.report.counts


async def follow_with_faults(source: Peer, target: Peer, seed: int) -> None:
    """Whenever the source rests, one thorough round has to make both sides equal."""
    rng = random.Random(seed)
    faults = [
        ("CLIENT", "KILL", "TYPE", "pubsub"),
        ("CLIENT", "KILL", "TYPE", "normal"),
        ("SWAPDB", 0, 3),
        ("FLUSHDB",),
    ]
    rng.shuffle(faults)
    await change(source, rng, 40)
    async with following(source, target, failing(rng, 0.05, Disturbed("cut"))) as (follower, counts):
        for fault in faults:
            await asyncio.gather(change(source, rng, 30), follower.catch_up(is_thorough=rng.random() < 0.5))
            await source(*fault)
            await change(source, rng, 5)
            await follower.catch_up(is_thorough=True)
            assert await target.contents() == await source.contents(), "a lost change"
        await follower.compare()
        assert not any(counts[topic] for topic in (*SHORTFALLS, KEPT))


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(2))
async def test_a_follower_loses_no_change(source: Peer, target: Peer, seed: int) -> None:
    await follow_with_faults(source, target, seed)


@pytest.mark.thorough
async def test_a_follower_that_ignores_lost_messages_is_caught(
    source: Peer, target: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    take = changes.ChangeCollector.take

    async def careless(self: changes.ChangeCollector) -> set[bytes]:
        return await take(self) or set()

    monkeypatch.setattr(changes.ChangeCollector, "take", careless)
    with pytest.raises(AssertionError, match="a lost change"):
        await follow_with_faults(source, target, 0)


async def test_too_many_waiting_keys_lead_to_a_check_of_all(
    source: Peer, target: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "CHANGED_BYTES_MAX", 250)
    await source("SET", "old", 1)
    async with following(source, target) as (follower, _):
        await source.run([("DEL", "old"), ("MSET", "a", 1, "b", 2, "c", 3)])
        await follower.catch_up(is_thorough=False)
    assert await target.contents() == await source.contents()


async def test_a_stream_that_grows_while_it_is_copied_is_still_followed(
    source: Peer, target: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace = writer.Writer.replace

    async def grow_first(*arguments: Any) -> None:
        await source("XADD", "events", "*", "n", 1)
        await replace(*arguments)

    async with following(source, target) as (follower, counts):
        with monkeypatch.context() as patch:
            patch.setattr(writer.Writer, "replace", grow_first)
            await source("XADD", "events", "*", "n", 0)
            await follower.catch_up(is_thorough=True)
        await source("XADD", "events", "*", "n", 2)
        await follower.catch_up(is_thorough=True)
        assert (counts[KEPT], await target("XLEN", "events")) == (0, await source("XLEN", "events"))


async def test_a_forgotten_follower_destroys_nothing_after_the_switch(source: Peer, target: Peer) -> None:
    await source.run([("MSET", "changed", 1, "deleted", 1, "untouched", 1), ("XADD", "stream", 1, "a", 1)])
    async with following(source, target) as (follower, counts):
        await target.run([("MSET", "changed", 2, "deleted", 2), ("XADD", "stream", 2, "a", 2)])
        after_switch = await target.contents()
        await source.run([("SET", "changed", 3), ("DEL", "deleted")])
        await follower.catch_up(is_thorough=True)
        assert counts[KEPT] == 2
        await source("FLUSHALL")
        with pytest.raises(QuorumCacheError, match="other programs write"):
            await follower.catch_up(is_thorough=True)
    assert await target.contents() == after_switch


@pytest.mark.parametrize("moment", ["before", "before, on a lost connection", "after"])
async def test_a_write_of_a_program_beside_the_imports_transaction_stays(
    source: Peer, target: Peer, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    await source.run([("SADD", "raced", "old"), ("SADD", "other", "old")])
    async with following(source, target) as (follower, counts):
        ask_once, races = Server.ask_once, [moment]

        async def raced(server: Server, database: int, commands: Sequence[Command]) -> list[Any]:
            if ("MULTI",) not in commands or not races:
                return await ask_once(server, database, commands)
            if races.pop() == "after":
                replies = await ask_once(server, database, commands)
                await target("SADD", "raced", "program")
                return replies
            await target("SADD", "raced", "program")
            if "lost" in moment:
                server.close()
                raise Disturbed("the connection is lost")
            return await ask_once(server, database, commands)

        monkeypatch.setattr(Server, "ask_once", raced)
        for member in ("new", "newer"):
            await source.run([("SADD", "raced", member), ("SADD", "other", member)])
            await follower.catch_up(is_thorough=True)
        assert counts[KEPT]
    assert await target("SISMEMBER", "raced", "program")
    assert await target("SCARD", "other") == 3


async def test_a_follower_stops_if_another_server_answers(source: Peer, target: Peer) -> None:
    await source("SET", "key", 1)
    async with paired(source.address, target.address, []) as pair, ServerFollower(pair) as follower:
        await follower.copier.copy_all()
        pair.source.facts["run_id"] = "of the server before its restart"
        await source.run([("FLUSHALL",), ("CLIENT", "KILL", "TYPE", "pubsub")])
        with pytest.raises(QuorumCacheError, match="has restarted"):
            await follower.catch_up(is_thorough=True)
    assert await target("GET", "key") == b"1"


@pytest.mark.thorough
async def test_only_the_differences_of_a_large_key_are_written_and_in_order(source: Peer, target: Peer) -> None:
    sent: list[Command] = []

    class Watched(Server):
        async def ask_once(self, database: int, commands: Sequence[Command]) -> list[Any]:
            sent.extend(commands)
            return await super().ask_once(database, commands)

    def written(name: str) -> list[Any]:
        return [word for command in sent if command[0] == name and command[1] != UNFINISHED for word in command[2:]]

    members = [b"%70d" % number for number in range(20)]
    await source.run([("SADD", "set", *members), *(("XADD", "stream", n + 1, "f", x) for n, x in enumerate(members))])
    await source.run(
        [("XGROUP", "CREATE", "stream", "g", 0), ("XREADGROUP", "GROUP", "g", "c", "STREAMS", "stream", ">")]
    )
    async with following(source, target, Watched) as (follower, _):
        assert written("SADD") == members
        sent.clear()
        await source.run([("SADD", "set", "new"), ("SREM", "set", members[3]), ("XACK", "stream", "g", 1, 2, 9)])
        await source.run([("XADD", "stream", "MAXLEN", 17, 21, "f", "new"), ("XDEL", "stream", 9, 10)])
        await follower.catch_up(is_thorough=True)
    assert await target.contents() == await source.contents()
    assert (written("SADD"), written("SREM")) == ([b"new"], [members[3]])
    assert not any(command[0] == "DEL" for command in sent)
