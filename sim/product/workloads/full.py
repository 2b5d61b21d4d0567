"""Collections and small strings that need more memory than the exact namespace has, so that gateways evict keys.

Checker `eviction`: a key is whole or missing, and Python's exact values stay.
"""

import asyncio
from contextlib import suppress
from typing import Final

from quorumcache.client import Client
from sim.product.checkers.history import History
from sim.product.checkers.pages import check_pages
from sim.product.workloads.groups import COLLECTION_KINDS, Group
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Error, Gateways, words
from sim.product.world.programs import Programs
from sim.product.world.stage import USER_PATIENCE_S, Died, Stage

_QUOTAS_BYTES: Final = (65_536, 80_000)
_KEPT: Final = b"kept" * 200


class _Bursts:
    """Pipelines that set and delete small strings. Each key is set once, to its own name. Python adds some values."""

    def __init__(self, stage: Stage, gateways: Gateways, programs: Programs[Client]) -> None:
        self._stage = stage
        self._gateways = gateways
        self._programs = programs
        self._draw = stage.world.random("bursts")
        self._sent: list[bytes] = []
        #: The keys whose SET was acknowledged, and those of them whose DEL was too.
        self._written: list[bytes] = []
        self._deleted = set[bytes]()
        self._kept: list[str] = []

    async def use(self) -> None:
        while self._stage.is_faulty:
            await asyncio.wait([self._stage.spawn(self._send())], timeout=USER_PATIENCE_S)
            if self._draw.random() < 0.3:
                await self._programs.call(self._keep)
            await self._stage.think()

    async def problem(self) -> str:
        """Return a wrong string or a lost value of Python, or an empty string."""
        history = History(self._stage, self._sent)
        for key in self._draw.sample(self._sent, min(20, len(self._sent))) + sorted(self._deleted)[:20]:
            (found,) = await history.insist(self._gateways, words("GET", key))
            if found not in (None, None if key in self._deleted else key):
                return f"{key!r} is {found!r}"
        values = await self._programs.insist(lambda client: client.get_many(self._kept, strict=True))
        return f"of Python's exact values {self._kept}, only {list(values)} stay" * (len(values) < len(self._kept))

    async def _keep(self, client: Client) -> None:
        await client.set(key := f"small{len(self._sent)}-python{self._draw.getrandbits(30)}", b"kept")
        self._kept.append(key)

    async def _send(self) -> None:
        new = [b"small%d" % (len(self._sent) + number) for number in range(self._draw.choice((4, 40)))]
        old = self._draw.sample(self._written, min(4, len(self._written)))
        self._sent += new
        with suppress(Died):
            commands = [*(words("SET", key, key) for key in new), *(words("DEL", key) for key in old)]
            replies = await (await self._gateways.pick()).call(commands)
            done = {key for key, reply in zip(new + old, replies, strict=True) if not isinstance(reply, Error)}
            self._written += [key for key in new if key in done]
            self._deleted |= done.intersection(old)


async def run(stage: Stage) -> None:
    """Check that a key is whole or missing, that writes find room in the end, and that Python's exact values stay."""
    draw = stage.world.random("workload")
    cluster = Cluster(stage, quota_bytes=draw.choice(_QUOTAS_BYTES))
    gateways = Gateways(cluster, maxmemory_policy="allkeys-lru")
    programs: Programs[Client] = Programs(cluster, lambda client: client.namespace("exact"))
    await programs.insist(lambda client: client.set("kept", _KEPT))
    groups = [Group(stage, f"g{i}", draw.choice(COLLECTION_KINDS), 2, add=12, expire=0.5) for i in range(4)]
    bursts = _Bursts(stage, gateways, programs)
    await cluster.amid_faults(bursts.use(), *(group.use(gateways) for group in groups), share=0.6)
    for group in groups:
        await group.finish(gateways)
        group.history.may_evict = True
        group.history.check("eviction")
    stage.report.verdict("eviction", await bursts.problem())
    stage.report.result.counts["evictions"] += gateways.evicted_count
    is_kept = await programs.insist(lambda client: client.get("kept", strict=True)) == _KEPT
    stage.report.verdict("eviction", "" if is_kept else "an exact value of a Python program is gone")
    await check_pages(cluster)
