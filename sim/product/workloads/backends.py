"""The `add`, `incr`, `touch`, `delete` and loaders of the backends for Django and Flask, in any namespace.

A counter is a list, and each increment appends a number of its own. So a value shows which increments it contains.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Final, cast

from quorumcache.client import Client, SyncClient
from quorumcache.errors import Unavailable
from quorumcache.frameworks.backend import Backend
from quorumcache.frameworks.entries import Entries, value_of
from sim.product.world.cluster import Cluster
from sim.product.world.process import current
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

#: Longer than any run.
_KEPT_S: Final = 3600.0
#: A change under a claim takes about as long as this many messages.
_MESSAGES_PER_CHANGE: Final = 30


def _backend_of(client: Client) -> Backend:
    """Return a backend without the thread of a `SyncClient`. Only its async methods work."""
    backend = Backend()
    backend._configure({"serializer": "json"})
    backend._opened = Entries(cast(SyncClient, SimpleNamespace(_twin=client)), None)
    return backend


class _Tally:
    """One key, and what the callers of its increments were told."""

    def __init__(self, stage: Stage, key: bytes) -> None:
        self._report = stage.report
        self._key = key
        self._draw, self._latency_s = stage.world.random(f"loaders of {key.decode()}"), stage.plan.latency_us / 1e6
        self._numbers = count()
        self._acknowledged: set[int] = set()
        self._refused: set[int] = set()

    async def incr(self, backend: Backend) -> None:
        number, before = next(self._numbers), set(self._acknowledged)
        self._note(f"begins to append {number}")
        try:
            total = await backend._add_to(self._key, [number], _KEPT_S, list)
        except Unavailable:
            self._refused.add(number)
            raise
        self._acknowledged.add(number)
        self._check(f"has appended {number}", total, before | {number})

    async def add(self, backend: Backend) -> None:
        self._note(f"begins to add {(number := next(self._numbers))}")
        is_added = False
        with suppress(Unavailable):
            is_added = await backend._entries.add(self._key, backend.serializer.dumps([number]), _KEPT_S)
        (self._acknowledged if is_added else self._refused).add(number)
        self._note(f"has added {number}: {is_added}")

    async def load_and_incr(self, backend: Backend) -> None:
        """Begin the counter as Django's `get_or_set` does with a function."""

        async def load() -> bytes:
            # About as long as a claim takes, so that the result meets the write of a change that began with it.
            await asyncio.sleep(self._draw.uniform(0, _MESSAGES_PER_CHANGE / 2) * self._latency_s)
            return backend.serializer.dumps([])

        self._note("begins to load")
        await backend._entries.aget_or_set(self._key, load, _KEPT_S)
        await self.incr(backend)

    async def touch(self, backend: Backend) -> None:
        for _ in range(3):  # A single one would seldom meet the write of an increment.
            self._note("begins to touch")
            self._note(f"has touched: {await backend._entries.touch(self._key, _KEPT_S)}")

    async def get(self, backend: Backend) -> None:
        before = set(self._acknowledged)
        data = await backend._entries.twin.get(self._key, strict=True)
        self._check("has read", value_of(data, backend.serializer.loads, []), before)

    def _note(self, text: str) -> None:
        self._report.event(f"{self._key.decode()}: {current().name} {text}")

    def _check(self, what: str, found: list[int], expected: set[int]) -> None:
        self._note(f"{what}: {found}")
        for problem, numbers in (
            ("lacks the acknowledged", expected.difference(found)),
            ("has the refused", self._refused.intersection(found)),
            ("repeats", {number for number in found if found.count(number) > 1}),
        ):
            self._report.verdict("backends", f"{self._key.decode()} {problem} {sorted(numbers)}" * bool(numbers))


async def run(stage: Stage) -> None:
    """Check that an acknowledged change counts once, and a refused one never."""
    cluster, draw = Cluster(stage), stage.world.random("workload")
    namespace = draw.choice(("default", "default", "exact"))
    stage.report.event(f"the cache is in the namespace {namespace}")
    programs = Programs(cluster, lambda client: _backend_of(client.namespace(namespace)))
    tallies = [_Tally(stage, b"tally0")]

    async def request(call: Callable[[Backend], Awaitable[None]], backend: Backend) -> None:
        """Make a call, and perhaps cancel it, as a web server does if its client leaves."""
        limit_s = draw.uniform(0, _MESSAGES_PER_CHANGE * stage.plan.latency_us / 1e6) if draw.random() < 0.25 else None
        with suppress(TimeoutError):
            await asyncio.wait_for(call(backend), limit_s)

    async def use() -> None:
        while stage.is_faulty:
            if draw.random() < 0.15:  # Only a new key lets `add` write.
                tallies.append(_Tally(stage, b"tally%d" % len(tallies)))
            tally = tallies[-1]
            kinds = (tally.incr, tally.load_and_incr, tally.add, tally.touch, tally.get)
            calls = draw.choices(kinds, k=draw.randint(1, 3))
            await asyncio.gather(*(programs.call(partial(request, call)) for call in calls))
            await stage.think()

    async def redeem(token: bytes, winners: list[str], backend: Backend) -> None:
        if await backend._entries.delete(token):
            winners.append(current().name)
        stage.report.verdict("backends", f"{winners} have all deleted {token.decode()}" * (len(winners) > 1))

    async def issue(token: bytes, issued: list[bytes], backend: Backend) -> None:
        await backend._entries.twin.set(token, b"1")
        issued.append(token)

    async def use_tokens() -> None:
        for number in count():
            if not stage.is_faulty:
                return
            issued, winners = list[bytes](), list[str]()
            await programs.call(partial(issue, b"token%d" % number, issued))
            await asyncio.gather(*(programs.call(partial(redeem, token, winners)) for token in issued * 2))
            await stage.think()

    stage.start_faults()
    cluster.start_faults()
    await asyncio.gather(*(use() for _ in range(3)), use_tokens())
    await stage.healed()
    for tally in tallies:
        await programs.insist(tally.incr)
