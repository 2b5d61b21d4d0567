"""A plain or mixed Redis database: its hashes and sets are written field by field, without compare-and-set."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Any, Final

from quorumcache.redis_store.database import DatabaseNames
from sim.product.checkers.history import History
from sim.product.checkers.registers import Registers
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Error, Gateways, words
from sim.product.world.stage import USER_PATIENCE_S, Died, Stage

_PLAIN_NAMES: Final = ("one", "two", "three")
#: Commands in which a key changes its type, and their replies in Redis.
_CHANGES_OF_TYPE: Final = (
    ("HSET typed field value", 1),
    ("TYPE typed", b"hash"),
    ("SADD typed member", "WRONGTYPE"),
    ("GET typed", "WRONGTYPE"),
    ("KEYS ty*", (b"typed",)),
    ("SET typed text PX 60000", b"OK"),
    ("HGET typed field", "WRONGTYPE"),
    ("DEL typed", 1),
    ("SADD typed member", 1),
    ("SISMEMBER typed member", 1),
    ("SREM typed member", 1),
    ("EXISTS typed", 0),
    ("KEYS ty*", ()),
)


class _Unanswered(Exception):
    """A command has no reply, or may have failed."""


class _Key:
    """A string, hash or set."""

    def __init__(self, stage: Stage, gateways: Gateways, kind: str) -> None:
        self._stage = stage
        self._gateways = gateways
        self._kind = kind
        self._draw = stage.world.random(f"key {kind}")
        self._names = _PLAIN_NAMES[: 1 if kind == "string" else None]
        self._numbers = count()
        self._registers = Registers(stage, kind)

    async def use(self) -> None:
        while self._stage.is_faulty:
            await asyncio.wait([self._stage.spawn(self._call())], timeout=USER_PATIENCE_S)
            await self._stage.think()

    def check(self) -> None:
        self._stage.report.verdict("plain-keys", self._registers.problem())

    async def _call(self) -> None:
        name, start_us = self._draw.choice(self._names), self._stage.world.now_us
        value = b"present" if self._kind == "set" else b"value-%d" % next(self._numbers)
        put, remove, get = {
            "string": (("SET", value), ("DEL",), ("GET",)),
            "hash": (("HSET", name, value), ("HDEL", name), ("HGET", name)),
            "set": (("SADD", name), ("SREM", name), ("SISMEMBER", name)),
        }[self._kind]
        with suppress(Died, _Unanswered):
            if (command := self._draw.choice((put, put, remove, get, get))) is get:
                found = await self._send(*get)
                self._registers.note_read([name], {name: value if found == 1 else found or None}, start_us, "Redis")
            else:
                with self._registers.writing({name: value if command is put else None}, "Redis"):
                    await self._send(*command)

    async def _send(self, name: Any, *rest: Any) -> Any:
        self._stage.report.result.counts["calls"] += 1
        (reply,) = await (await self._gateways.pick()).call([words(name, self._kind, *rest)])
        if isinstance(reply, Error):
            self._stage.report.event(text := f"the reply to {name} {self._kind} is {reply}")
            if not reply.startswith(("UNAVAILABLE", "OUTCOMEUNKNOWN")):
                self._stage.report.verdict("plain-keys", text)
            raise _Unanswered
        self._stage.report.result.counts["replies"] += 1
        return reply


async def run(stage: Stage) -> None:
    """Check that a read has the last completed write or a concurrent one, and that a key can change its type."""
    cluster, strings = Cluster(stage), stage.world.random("workload").choice(("default", "default", "exact"))
    gateways = Gateways(cluster, databases={0: DatabaseNames(strings, "maps", "sets")})
    history = History(stage, [b"typed"])
    for command, expected in _CHANGES_OF_TYPE:
        (reply,) = await history.insist(gateways, words(*command.split()))
        stage.report.verdict("plain-keys", f"the reply to {command} is {reply}" * (reply != expected))
    keys = [_Key(stage, gateways, kind) for kind in ("string", "hash", "set")]
    stage.start_faults()
    cluster.start_faults()
    await asyncio.gather(*(key.use() for key in keys for _ in range(2)))
    await stage.healed()
    for key in keys:
        key.check()
