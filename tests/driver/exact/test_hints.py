"""The round trips of changes of an exact key that a client or a gateway has seen (§17, "Hints")."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any

import pytest

import sim
from quorumcache import SyncClient
from quorumcache.core.config import NamespaceInfo
from quorumcache.gateway.redis import server
from quorumcache.gateway.redis.connection import RedisConnection
from quorumcache.gateway.redis.settings import Settings

TRIP_S = 0.02
#: After this pause, a client no longer skips the read.
PAUSE_S = 0.2


def simulated(program: Callable[[Any], Awaitable[Any]], **settings: Any) -> Any:
    async def after_start(cluster: Any) -> Any:
        await asyncio.sleep(3)
        return await program(cluster)

    settings = {"round_trip_ms": 1000 * TRIP_S, "jitter_ms": 0, "faults": 0} | settings
    return sim.check(after_start, [0], namespaces=[NamespaceInfo("exact", "exact")], **settings)[0]


async def two_clients(cluster: Any) -> list[Any]:
    clients = [await cluster.client(namespace="exact", serializer="bytes") for _ in range(2)]
    for client in clients:
        await client.set("first", b"1")  # A client's first change takes one more round trip.
    return clients


async def trips_of(call: Awaitable[Any]) -> int:
    await asyncio.sleep(PAUSE_S)
    began_s = time.monotonic()
    await call
    return round((time.monotonic() - began_s) / TRIP_S)


async def two(_old: Any) -> bytes:
    return b"2"


async def rewrite(transaction: Any) -> None:
    transaction.set("key", await transaction.get("key"))


#: A call, and its round trips with a right hint and with a wrong one. The last two read the key themselves.
CALLS: dict[str, tuple[Callable[[Any], Awaitable[Any]], list[int]]] = {
    "set": (lambda client: client.set("key", b"2"), [3, 4]),
    "delete": (lambda client: client.delete("key"), [3, 4]),
    "incr": (lambda client: client.incr("key"), [3, 4]),
    "append": (lambda client: client.append("key", b"2"), [3, 4]),
    "touch": (lambda client: client.touch("key", 60), [3, 4]),
    "cas": (lambda client: client.cas("key", b"1", b"2"), [3, 4]),
    "quick update": (lambda client: client.update("key", lambda _: b"2"), [4, 4]),
    "async update": (lambda client: client.update("key", two), [4, 4]),
    "transact": (lambda client: client.transact(rewrite), [4, 4]),
}


def test_a_right_hint_saves_a_round_trip_and_a_wrong_one_costs_none() -> None:
    async def program(cluster: Any) -> dict[str, list[int]]:
        mine, other = await two_clients(cluster)
        trips: dict[str, list[int]] = {name: [] for name in CALLS}
        for name, (call, _) in CALLS.items():
            for is_wrong in (False, True):
                await other.set("key", b"1")
                await mine.get("key")
                if is_wrong:
                    await other.set("key", b"1")
                trips[name].append(await trips_of(call(mine)))
        return trips

    assert simulated(program) == {name: trips for name, (_, trips) in CALLS.items()}


@pytest.mark.parametrize("lie", ["", "withholds-values", "stale", "refuses-everything", "silent"])
def test_each_step_of_a_lock_takes_three_round_trips(lie: str) -> None:
    async def program(cluster: Any) -> list[int]:
        mine, _ = await two_clients(cluster)
        lock = mine.lock("key", 30)
        await lock.acquire()
        steps = (lock.extend, lock.release, lock.acquire) * 2
        return [await trips_of(step()) for step in steps]

    assert simulated(program, lies={"n0": lie} if lie else None) == [3] * 6


def test_the_function_of_a_program_never_sees_a_hint() -> None:
    async def program(cluster: Any) -> list[bytes]:
        mine, other = await two_clients(cluster)
        await mine.set("key", b"old")
        await other.set("key", b"new")
        seen: list[bytes] = []
        await trips_of(mine.update("key", lambda old: seen.append(old) or old))
        return seen

    assert simulated(program) == [b"new"]


def test_an_error_on_a_hint_is_dropped() -> None:
    async def program(cluster: Any) -> int:
        mine, other = await two_clients(cluster)
        await mine.set("key", b"no number")
        await other.set("key", b"1")
        await asyncio.sleep(PAUSE_S)
        return await mine.incr("key")

    assert simulated(program) == 2


def test_a_blocking_client_uses_the_hints_of_its_reads() -> None:
    def work() -> int:
        client = SyncClient(namespace="exact", serializer="json")
        client.incr("another")
        client.get("first")
        began_s = time.monotonic()
        client.incr("first")
        return round((time.monotonic() - began_s) / TRIP_S)

    async def program(cluster: Any) -> int:
        await two_clients(cluster)
        return await sim.process(work)

    assert simulated(program) == 3


class Wire(asyncio.Transport):
    """A connection to a gateway without a socket. Each reply has to come in one piece."""

    def __init__(self, gateway: server.RedisGateway) -> None:
        super().__init__()
        self._connection = RedisConnection(gateway)
        self._connection.connection_made(self)
        self._replies = asyncio.Queue[bytes]()

    async def call(self, command: str) -> bytes:
        self._connection.data_received(command.encode() + b"\r\n")
        reply = await self._replies.get()
        assert not reply.startswith(b"-"), reply
        return reply

    def write(self, data: Any) -> None:
        self._replies.put_nowait(bytes(data))

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    set_write_buffer_limits = resume_reading = close = abort = lambda *_, **__: None


def test_a_gateway_changes_a_key_that_it_has_seen_in_three_round_trips(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "listening", lambda *_: nullcontext([]))
    changes = {"SET a 1": "GET a", "INCR b": "GET b", "LPUSH c 1": "LLEN c"}

    async def program(cluster: Any) -> tuple[list[int], list[bytes]]:
        settings = Settings(port=0, scripts=False)
        gateways = [server.RedisGateway(await cluster.client(serializer="bytes"), settings) for _ in range(2)]
        for gateway in gateways:
            await gateway.start()
        mine, other = map(Wire, gateways)
        await mine.call("SET first 1")
        trips = []
        for change, read in changes.items():
            await other.call(change)
            await mine.call(read)
            trips += [await trips_of(mine.call(change)), await trips_of(mine.call(change))]
            await other.call(change)
            trips.append(await trips_of(mine.call(change)))
        values = [await other.call(read) for read in changes.values()]
        for gateway in gateways:
            await gateway.stop()
        return trips, values

    assert simulated(program) == ([3, 3, 4] * 3, [b"$1\r\n1\r\n", b"$1\r\n5\r\n", b":5\r\n"])
