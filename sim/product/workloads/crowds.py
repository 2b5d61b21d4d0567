"""Generates the load for simulated tests of overload: many separate clients that all make one kind of call.

A crowd either waits for each reply before the next call, or begins calls at a given rate without waiting. The first way
measures the cluster's capacity, and the second can exceed it. The time and outcome of each call are recorded for
checkers/overload.py.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.driver.exact.transaction import Transaction
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.gateway.redis.settings import Settings
from sim.machines.process import Process
from sim.product.checkers.overload import Call
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Error, Gateway, words
from sim.product.world.stage import HEALING_S_MAX

SMALL_VALUE: Final = b"v" * 128
#: Far smaller than real pages, so that a run needs little memory.
LARGE_PAGE_BYTES: Final = 8 << 10
_LARGE_VALUE: Final = b"v" * (3 * LARGE_PAGE_BYTES)
_BULK_KEYS: Final = 16


@dataclass(frozen=True)
class Kind:
    """A kind of call. Both functions take a `Client`, or a `Gateway` if there is no `namespace`, and a key."""

    namespace: str | None
    #: It also takes a number that no other call has.
    call: Callable[[Any, str, int], Awaitable[object]]
    #: Returns how many calls have changed the key. Reads have none.
    effects: Callable[[Any, str], Awaitable[int]] | None
    #: The number of keys that all clients share. With 0, each call has its own key.
    keys: int = 0
    #: A factor for the plan's slowness, so that all kinds need a similar number of calls.
    slowness: float = 1


async def _exists(client: Client, key: str) -> int:
    return await client.get(key, strict=True) is not None


async def _number(client: Client, key: str) -> int:
    return int(await client.get(key, b"0"))


async def _count_and_log(client: Client, key: str, _number: int) -> None:
    async def change(transaction: Transaction) -> None:
        before = int(await transaction.get(key) or 0)
        transaction.set(key, b"%d" % (before + 1))
        transaction.set(f"{key}:log", SMALL_VALUE)

    return await client.transact(change)


def _bulk(key: str) -> dict[str, bytes]:
    return dict.fromkeys([key, *(f"{key}:{part}" for part in range(1, _BULK_KEYS))], SMALL_VALUE)


async def _command(gateway: Gateway, *parts: bytes | str) -> Any:
    (reply,) = await gateway.call([words(*parts)])
    if isinstance(reply, Error):
        errors = {"UNAVAILABLE": Unavailable, "OUTCOMEUNKNOWN": OutcomeUnknown}
        raise errors.get(reply.partition(" ")[0], AssertionError)(reply)
    return reply


CALL_KINDS: Final = {
    "get": Kind("default", lambda client, key, _: client.get(key, strict=True), None, keys=500, slowness=3),
    "set": Kind("default", lambda client, key, _: client.set(key, SMALL_VALUE), _exists),
    "incr": Kind("exact", lambda client, key, _: client.incr(key), _number),
    "counter": Kind(
        "counters",
        lambda client, key, _: client.counter(key).add(),
        lambda client, key: client.counter(key).value(),
        keys=200,
    ),
    "member": Kind(
        "sets",
        lambda client, key, number: client.set_(key).add(str(number)),
        lambda client, key: client.set_(key).size(),
        keys=200,
    ),
    "field": Kind(
        "maps",
        lambda client, key, number: client.map_(key).set(str(number), SMALL_VALUE),
        lambda client, key: client.map_(key).size(),
        keys=200,
    ),
    "transaction": Kind("exact", _count_and_log, _number, slowness=0.5),
    "large": Kind("default", lambda client, key, _: client.set(key, _LARGE_VALUE), _exists),
    "bulk": Kind("default", lambda client, key, _: client.set_many(_bulk(key)), _exists),
    "gateway": Kind(
        None,
        lambda gateway, key, _: _command(gateway, "SET", key, SMALL_VALUE),
        lambda gateway, key: _command(gateway, "EXISTS", key),
    ),
}


@dataclass(frozen=True)
class Caller:
    """A connected client or gateway, in its own process."""

    process: Process
    target: Client | Gateway


class Crowd:
    """Makes calls of one `kind`, and notes them all in `calls`."""

    def __init__(self, cluster: Cluster, kind: Kind) -> None:
        self.kind = kind
        self.calls: list[Call] = []
        self._cluster = cluster
        self._stage = cluster.stage
        self._draw = cluster.stage.world.random("crowd")
        self._numbers: Iterator[int] = count()
        self._now_s = cluster.stage.director.time

    async def join(self, name: str, writer: str = "app", distance_us: int = 0) -> Caller:
        """Connect one more caller. Its messages take `distance_us` longer in each direction."""

        async def connect(namespace: str) -> Client:
            return await self._cluster.client(writer, namespace).__aenter__()

        if self.kind.namespace is not None:
            process = self._stage.process(name)
            process.distance_us = distance_us
            return Caller(process, await self._stage.run_in(process, partial(connect, self.kind.namespace)))
        gateway = Gateway(self._cluster, name, writer, Settings())
        gateway.process.distance_us = distance_us
        async with asyncio.timeout(HEALING_S_MAX):
            while gateway.server is None:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return Caller(gateway.process, gateway)

    async def repeat(self, caller: Caller, duration_s: float, pause_s: float = 0) -> list[Call]:
        """Make one call after the other (a closed loop), and return them when the last has ended."""
        calls = []
        end_s = self._now_s() + duration_s
        while self._now_s() < end_s:
            calls.append(call := self._next_call())
            await self._stage.run_in(self._process_of(caller), partial(self._make, caller, call))
            await asyncio.sleep(pause_s)
        return calls

    async def offer(self, callers: list[Caller], rate: float, duration_s: float) -> list[Call]:
        """Begin `rate` calls a second at random times (an open loop), and return them without waiting for their end."""
        calls = []
        began_s = self._now_s()
        for after_s in sorted(self._draw.uniform(0, duration_s) for _ in range(max(1, round(rate * duration_s)))):
            await asyncio.sleep(began_s + after_s - self._now_s())
            calls.append(call := self._next_call())
            caller = self._draw.choice(callers)
            self._process_of(caller).create_task(self._make(caller, call))
        await asyncio.sleep(began_s + duration_s - self._now_s())
        return calls

    async def ended(self, wait_s_max: float) -> bool:
        """Wait until all calls have ended, and return whether they have."""
        end_s = self._now_s() + wait_s_max
        while any(call.ended_s > self._now_s() for call in self.calls):
            if self._now_s() > end_s:
                return False
            await asyncio.sleep(0.25)
        return True

    async def effects(self, keys: list[str]) -> dict[str, int]:
        """Return how many calls have changed each of `keys`, as a further caller sees it."""
        caller = await self.join("reader")
        read = self.kind.effects
        assert read is not None
        reading = partial(self._stage.run_in, self._process_of(caller))
        counts = await reading(lambda: asyncio.gather(*(read(caller.target, key) for key in keys)))
        return dict(zip(keys, map(int, counts), strict=True))

    def _process_of(self, caller: Caller) -> Process:
        return self._stage.director if isinstance(caller.target, Gateway) else caller.process

    def _next_call(self) -> Call:
        number = self._draw.randrange(self.kind.keys) if self.kind.keys else len(self.calls)
        self.calls.append(call := Call(f"k{number}", self._now_s(), error="it has not ended"))
        return call

    async def _make(self, caller: Caller, call: Call) -> None:
        try:
            await self.kind.call(caller.target, call.key, next(self._numbers))
        except (Unavailable, OutcomeUnknown) as error:
            call.outcome, call.error = "refused" if isinstance(error, Unavailable) else "unknown", str(error)
            if self.kind is CALL_KINDS["bulk"]:
                call.key = str(next(iter(error.failed)))  # Its other keys may be written.
        else:
            call.outcome, call.error = "done", ""
        call.ended_s = self._now_s()
