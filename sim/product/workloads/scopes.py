"""Requests that read and write a few keys in scopes, while nodes lie, restart or are full. Then a writer is revoked.

The checker knows only when each call began and ended. A deferred write ends with the next barrier that succeeds.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Final, NamedTuple

from quorumcache.client import Client
from quorumcache.core.config.amend import revoke_writer
from quorumcache.core.node.state import NodeLimits
from quorumcache.driver.namespace.scope import context_without_scope
from quorumcache.errors import LockLost, OutcomeUnknown, QuorumCacheError, Unavailable
from sim.product.checkers.history import NEVER
from sim.product.plan import CLOCK_SKEW_US
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.process import current
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

#: The promised age of a read.
_AGE_US_MAX: Final = 1_000_000
_KEYS: Final = tuple((space, f"{space}{number}") for space in ("default", "exact") for number in range(2))
_TTL_S: Final = 0.3
_FULL_NODE_BYTES: Final = 200 << 10
_BALLAST: Final = bytes(4000)


@dataclass
class _Write:
    value: bytes | None
    start_us: int
    end_us: int = NEVER
    expires: bool = False
    #: The request that has made it, and its place among that request's writes.
    request: object = None
    number: int = 0

    def precedes(self, other: _Write) -> bool:
        is_in_order = self.request is other.request and self.number < other.number
        return self.end_us < other.start_us or (is_in_order and self.end_us != NEVER)


class _Read(NamedTuple):
    key: str
    value: bytes | None
    start_us: int
    end_us: int
    #: It has to show the writes that were complete at this time, and the request's last write of the key.
    since_us: int
    own: _Write | None


class _History:
    """All writes and reads. With `may_evict`, a plain key may be missing at any time."""

    def __init__(self, stage: Stage, may_evict: bool) -> None:
        self.stage, self._may_evict = stage, may_evict
        self.writes: defaultdict[str, list[_Write]] = defaultdict(lambda: [_Write(None, 0, 0)])
        self.reads: list[_Read] = []
        self.numbers = count(1)

    def check(self) -> None:
        for read in self.reads:
            is_evicted = read.value is None and self._may_evict and read.key.startswith("default")
            is_right = is_evicted or any(self._explains(write, read) for write in self.writes[read.key])
            self.stage.report.verdict("scopes", "" if is_right else f"no current write explains {read}")

    def _explains(self, write: _Write, read: _Read) -> bool:
        if write.start_us > read.end_us:
            return False
        if read.value is None:
            is_shown = write.value is None or write.expires
        else:
            has_expired = write.expires and read.start_us > write.end_us + _TTL_S * 1e6 + 2 * CLOCK_SKEW_US
            is_shown = write.value == read.value and not has_expired
        known = [each for each in self.writes[read.key] if each.end_us < read.since_us] if is_shown else []
        if read.own is not None and read.own.end_us != NEVER:
            known.append(read.own)
        return is_shown and not any(map(write.precedes, known))


class _Request:
    """The calls of one scope."""

    def __init__(self, history: _History, client: Client, key: tuple[str, str] | None = None) -> None:
        self._history, self._client = history, client
        self._world = history.stage.world
        self._draw = self._world.random(f"request {next(history.numbers)}")
        #: Most calls are for this key. A request that is given one has no scope.
        self._key = key or self._draw.choice(_KEYS)
        self._keys = [self._key] if key else [*_KEYS, *[self._key] * 8]
        self._defers = key is None and self._draw.random() < 0.6
        self._barrier_us = self._world.now_us
        self._own: dict[str, _Write] = {}
        self._deferred: list[_Write] = []

    async def run(self) -> None:
        steps = (self._read, self._read_many, self._write, self._pause, self._barrier, self._locked, self._let_other)
        with suppress(LockLost):
            async with self._client.scope(defer_writes=self._defers):
                for step in self._draw.choices(steps, (3, 3, 6, 3, 3, 1, 4), k=self._draw.randint(1, 10)):
                    await step()
                    if self._draw.random() < 0.7:
                        await self._read()
            self._note_barrier(self._world.now_us)
            await self._read()

    async def _let_other(self, *, may_write: bool = True) -> None:
        """Wait while another request reads or writes this one's key."""
        other = _Request(self._history, self._client, self._key)
        other._own = {} if may_write else self._own  # A read follows a barrier.
        await asyncio.create_task(other._write() if may_write else other._read(), context=context_without_scope())

    async def _read(self) -> None:
        (space, key), start_us = self._draw.choice(self._keys), self._world.now_us
        self._note_read(key, await self._client.namespace(space).get(key, strict=True), start_us)

    async def _read_many(self) -> None:
        space, start_us = self._draw.choice(_KEYS)[0], self._world.now_us
        keys = [key for each, key in _KEYS if each == space]
        found = await self._client.namespace(space).get_many(keys, strict=True)
        for key in keys:
            self._note_read(key, found.get(key), start_us)

    async def _write(self) -> None:
        (space, key), number, kind = self._draw.choice(self._keys), next(self._history.numbers), self._draw.random()
        value = None if kind < 0.15 else b"%d" % number
        write = self._own[key] = _Write(value, self._world.now_us, NEVER, kind > 0.6, self, number)
        self._history.writes[key].append(write)
        self._tell(f"{'defers' if self._defers else 'writes'} {key} = {value!r}")
        cache = self._client.namespace(space)
        await (cache.delete(key) if value is None else cache.set(key, value, ttl=_TTL_S if write.expires else None))
        if self._defers:
            self._deferred.append(write)
        else:
            write.end_us = self._world.now_us

    async def _pause(self) -> None:
        await asyncio.sleep(self._draw.choice((0.01, 0.4, 0.4, 1.1)))

    async def _barrier(self) -> None:
        client, start_us = self._client, self._world.now_us
        await self._draw.choice((client.barrier, client.counter("visits").value, client.scan))()
        self._note_barrier(start_us)
        await self._let_other(may_write=False)

    async def _locked(self) -> None:
        start_us = self._world.now_us
        async with self._client.lock("lock", 1, wait=0.5):
            self._note_barrier(start_us)
            await self._read()
            await self._write()
            start_us = self._world.now_us
        self._note_barrier(start_us)

    def _note_barrier(self, start_us: int) -> None:
        self._tell("has passed a barrier")
        self._barrier_us = start_us
        while self._deferred:
            self._deferred.pop().end_us = self._world.now_us

    def _note_read(self, key: str, value: bytes | None, start_us: int) -> None:
        self._tell(f"has read {key} = {value!r}")
        since_us = max(self._barrier_us, start_us - _AGE_US_MAX)
        self._history.reads.append(_Read(key, value, start_us, self._world.now_us, since_us, self._own.get(key)))

    def _tell(self, text: str) -> None:
        self._history.stage.report.event(f"{current().name} {text}")


async def run(stage: Stage) -> None:
    """Check the four promises of a scope, and that a page needs one round trip."""
    draw = stage.world.random("workload")
    is_full, has_agent = draw.random() < 0.3, draw.random() < 0.3
    stage.report.event(f"the nodes are full: {is_full}; the programs have an agent: {has_agent}")
    cluster = Cluster(stage, limits=NodeLimits(bytes_max=_FULL_NODE_BYTES) if is_full else None)
    agent = SimulatedAgent(cluster, lambda: stage.process("agent")) if has_agent else None
    programs: Programs[Client] = Programs(cluster, lambda client: client if agent is None else agent.worker())
    history = _History(stage, is_full)

    async def serve() -> None:
        while stage.is_faulty:
            await programs.call(lambda client: _Request(history, client).run())
            await asyncio.sleep(0.05)

    async def fill() -> None:
        while is_full and stage.is_faulty:
            pages = {f"page{next(history.numbers)}": _BALLAST for _ in range(30)}
            await programs.call(lambda client: client.set_many(pages))  # noqa: B023 - each batch is as good
            await stage.think()

    stage.start_faults(0.6)
    cluster.start_faults()
    await asyncio.gather(fill(), *(serve() for _ in range(3)))
    await stage.healed()
    await programs.insist(lambda client: _Request(history, client)._read_many())
    await programs.insist(lambda client: _check_page(stage, client))
    await _check_revocation(cluster, programs)
    stage.report.result.counts["evictions"] += sum(node.node.slots.evicted_count for node in cluster.nodes)
    history.check()


async def _check_page(stage: Stage, client: Client) -> None:
    """Check that a page which was read before soon gets its values without a wait after the first."""
    page = {f"part{number}": b"x" for number in range(4)}
    await client.set_many(page)
    for _ in range(20):
        async with client.scope():
            await client.get("session")
            first_us = stage.world.now_us
            if {key: await client.get(key) for key in page} == page and stage.world.now_us == first_us:
                stage.report.verdict("scope-hits")
                return
        await asyncio.sleep(0.25)
    stage.report.verdict("scope-hits", "20 requests for one page have all needed several round trips")


async def _check_revocation(cluster: Cluster, programs: Programs[Client]) -> None:
    """Check that a scope shows no revoked value once its client knows the epoch, and reports a denied write."""
    report, leaked, epoch = cluster.stage.report, cluster.client("leaked"), cluster.signed.configuration.epoch

    async def poll(client: Client) -> None:
        async with client.scope():
            for number in count():
                await client.get(f"news{number}")
                is_revoked = client.configuration.epoch > epoch
                if await client.get("forged") is not None and is_revoked:
                    report.verdict("scopes", "a scope shows the value of a writer that its client knows as revoked")
                if is_revoked:
                    return
                await asyncio.sleep(0.05)

    async def revoke() -> None:
        await asyncio.sleep(0.2)
        await cluster.change(lambda configuration: revoke_writer(configuration, "leaked"))

    with suppress(Unavailable, OutcomeUnknown):
        await leaked.set("forged", b"x")
    await asyncio.gather(programs.insist(poll), revoke())
    with suppress(QuorumCacheError):
        async with leaked.scope(defer_writes=True):
            await leaked.set("forged", b"again")
        report.verdict("scopes", "a scope has hidden that its write was denied")
