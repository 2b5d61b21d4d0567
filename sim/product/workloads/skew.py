"""Transactions that begin at once, read the same keys, and each write another one of them.

Their writes do not collide. So only the check of the keys that they read keeps all from committing (write skew).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count

from quorumcache.client import Client
from quorumcache.errors import Unavailable
from sim.checkers.serializability import is_serializable
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Error, Gateways, words
from sim.product.world.programs import Programs
from sim.product.world.stage import USER_PATIENCE_S, Died, Stage
from sim.world.record import Access

#: Key -> its next value, or None to delete it.
_Writes = dict[bytes, bytes | None]


class _Race:
    """A few keys, and the transactions on them that may have taken effect."""

    def __init__(self, stage: Stage, gateways: Gateways, programs: Programs[Client], number: int) -> None:
        self._stage, self._gateways, self._programs = stage, gateways, programs
        self._draw = stage.world.random(f"race {number}")
        self._keys = [b"race%d-%d" % (number, each) for each in range(self._draw.choice((2, 3)))]
        self._numbers = count()
        self._history: list[Access] = []

    async def run(self) -> None:
        """Let one user for each key begin at about the same time, three times over."""
        for _ in range(3):
            ways = self._draw.choice((["python"], ["watch"], ["multi"], ["python", "watch", "multi"]))
            users = [self._stage.spawn(self._use(key, self._draw.choice(ways))) for key in self._keys]
            await asyncio.wait(users, timeout=USER_PATIENCE_S)

    async def check(self) -> None:
        """Read all keys, and search for a serial order."""
        await self._programs.insist(partial(self._in_python, {}))
        is_good = is_serializable(self._history, {})
        self._stage.report.verdict("serializable", "" if is_good else f"no serial order explains {self._history}")

    async def _use(self, key: bytes, way: str) -> None:
        draw = self._draw
        writes = {key: None if draw.random() < 0.15 else b"value%d" % next(self._numbers)}
        await asyncio.sleep(draw.choice((0, 0, 20)) * draw.random() * self._stage.plan.latency_us / 1e6)
        if way == "python":
            await self._programs.call(partial(self._in_python, writes))
            return
        with suppress(Died):
            await self._in_redis(writes, watches=way == "watch")

    async def _in_python(self, writes: _Writes, client: Client) -> None:
        access = self._begin(writes)
        try:
            async with client.namespace("exact").transaction() as transaction:
                found = await transaction.get_many(self._keys)
                access.reads = {key: found.get(key) for key in self._keys}
                for key, value in writes.items():
                    if value is None:
                        transaction.delete(key)
                    else:
                        transaction.set(key, value)
        except Unavailable:
            self._history.remove(access)
            raise
        self._end(access, "Python")

    async def _in_redis(self, writes: _Writes, *, watches: bool) -> None:
        gateway, read = await self._gateways.pick(), words("MGET", *self._keys)
        changes = [words("DEL", key) if value is None else words("SET", key, value) for key, value in writes.items()]
        access, counts = self._begin(writes), self._stage.report.result.counts
        counts["calls"] += 1
        if watches:
            replies = await gateway.call([words("WATCH", *self._keys)], [read], [(b"MULTI",), *changes, (b"EXEC",)])
        else:
            replies = await gateway.call([(b"MULTI",), read, *changes, (b"EXEC",)])
        counts["replies"] += 1
        last = replies[-1]
        if isinstance(last, tuple):
            access.reads = dict(zip(self._keys, replies[1] if watches else last[0], strict=True))
            self._end(access, "WATCH" if watches else "MULTI")
        elif last is None or (isinstance(last, Error) and last.startswith("UNAVAILABLE")):
            self._history.remove(access)
        elif not str(last).startswith("OUTCOMEUNKNOWN"):
            self._stage.report.verdict("serializable", f"a transaction on {self._keys} got the replies {replies}")

    def _begin(self, writes: _Writes) -> Access:
        self._history.append(access := Access({}, writes, self._stage.world.now_us))
        return access

    def _end(self, access: Access, way: str) -> None:
        access.end_us = self._stage.world.now_us
        self._stage.report.event(f"{way} reads {access.reads}, and writes {access.writes}", f"commits by {way}")


async def run(stage: Stage) -> None:
    """Check that Python's transactions, WATCH and MULTI are strictly serialisable together."""
    cluster = Cluster(stage)
    gateways, programs = Gateways(cluster), Programs(cluster, lambda client: client)
    races: list[_Race] = []
    stage.start_faults()
    cluster.start_faults()
    while stage.is_faulty:
        races.append(_Race(stage, gateways, programs, len(races)))
        await races[-1].run()
        await stage.think()
    await stage.healed()
    for race in races:
        await race.check()
