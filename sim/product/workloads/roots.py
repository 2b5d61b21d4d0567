"""Writers of large values die when only one node has their roots. That node is down while a client sweeps.

Checkers `late-roots` and `pages-freed`: a root that a stopped node brings after a sweep turns no acknowledged value
into a miss.
"""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from quorumcache.client import Client
from quorumcache.core import messages as m
from quorumcache.core.model import header_slot, parse_header, slot_of
from quorumcache.core.node.node import Node
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.namespace.paging import CLIENT_PAGE_PREFIX, is_root
from quorumcache.redis_store.executor import sweeper
from quorumcache.redis_store.listings import stored_keys
from quorumcache.redis_store.structures import long_string
from quorumcache.testing.behaviours import Behaviour
from sim.product.plan import OP_TIME_US
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Died, Stage

_KEYS_COUNT: Final = 4
_SMALL_BYTES_MAX: Final = 40
_STAGING_S: Final = 2.0
#: After this time, a sweep no longer waits for a writer.
_ABANDONED_S: Final = _STAGING_S + 4 * OP_TIME_US / 1e6
_REPAIR_S: Final = 3.0


class _Race:
    """One key. A writer of a large value is `doomed`, and another client may keep writing small values meanwhile."""

    def __init__(self, cluster: Cluster, key: str) -> None:
        self._cluster = cluster
        self.key = key
        self.slot = slot_of(b"default", key.encode())
        self.large = key.encode() * 100
        self.acknowledged = b"old"
        self.doomed = cluster.stage.process(f"writer of {key}")
        self.is_root_proposed = False

    async def play(self, client: Client, *, has_rival: bool) -> None:
        """Write until the doomed writer has died, or has lost against the rival."""
        writing = self._cluster.stage.spawn(self._write_large())
        for number in itertools.count():
            if not has_rival or self.is_root_proposed or writing.done():
                break
            await client.set(self.key, value := b"small %d" % number)
            self.acknowledged = value
        await writing

    async def _write_large(self) -> None:
        with suppress(Died):
            await self._cluster.stage.run_in(self.doomed, lambda: self._cluster.client().set(self.key, self.large))


class _MissesRoots(Behaviour):
    """A correct node that no commit of a root reaches. The writer dies after it has sent that commit."""

    def __init__(self, sign: Callable[[bytes], bytes], stage: Stage, races: list[_Race]) -> None:
        super().__init__(sign)
        self._stage = stage
        self._races = {race.slot: race for race in races}

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        for header in map(parse_header, request.headers) if isinstance(request, m.Prepare) else ():
            if header.slot in self._races and header.size > len(b"small 1000"):
                self._races[header.slot].is_root_proposed = True
        for bundle in request.bundles if isinstance(request, m.Commit) else ():
            if roots := [item for item in bundle.items if is_root(item.salted)]:
                if not (doomed := self._races[header_slot(roots[0].header)].doomed).is_dead:
                    self._stage.kill(doomed)
                return None
        return node.handle(request, now_us, client)


async def run(stage: Stage) -> None:
    """Check that each key has its last acknowledged value or the large one, and that unused pages go in the end."""
    stage.patches.set(long_string, "STRING_PAGE_BYTES", 128)
    stage.patches.set(long_string, "SHORT_BYTES_MAX", _SMALL_BYTES_MAX)
    stage.patches.set(sweeper, "STAGING_S_MAX", _STAGING_S)
    cluster = Cluster(stage)
    draw = stage.world.random("workload")
    client = cluster.client()
    holder = draw.randrange(len(cluster.nodes))
    races = [_Race(cluster, f"key {number}") for number in range(_KEYS_COUNT)]
    await client.set_many({race.key: race.acknowledged for race in races})
    others = [node.machine for node in cluster.nodes if node is not cluster.nodes[holder]]
    for machine in others:
        machine.behaviour = _MissesRoots(machine.key.sign, stage, races)
    await asyncio.gather(*(race.play(client, has_rival=number % 2 == 1) for number, race in enumerate(races)))
    await asyncio.sleep(draw.uniform(0.02, 0.1))
    outage = stage.spawn(cluster.stop([holder], round(2 * _ABANDONED_S * 1e6), lambda machine: None))
    await asyncio.sleep(_ABANDONED_S)
    for machine in others:
        machine.behaviour = None
    await client.sweep()
    await outage
    await asyncio.sleep(_REPAIR_S)
    await asyncio.gather(*map(partial(_check, stage, client), races))
    await client.sweep()
    pages = [key async for keys in stored_keys(operations_of(client), CLIENT_PAGE_PREFIX) for key in keys]
    stage.report.verdict("pages-freed", f"{len(pages)} pages have no root" if pages else "")


async def _check(stage: Stage, client: Client, race: _Race) -> None:
    found = await client.get(race.key, strict=True)
    is_right = found in (race.acknowledged, race.large)
    stage.report.verdict("late-roots", "" if is_right else f"{race.key} is {found!r}, not {race.acknowledged!r}")
    await client.set(race.key, b"last")
