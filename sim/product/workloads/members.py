"""Members of sets and names of maps expire and are renewed, while commits come late and a gateway moves keys."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from quorumcache.client import Change, Client
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.sets import SetHandle
from quorumcache.core.model import slot_of
from quorumcache.core.types import FieldType
from quorumcache.errors import Unavailable
from sim.product.whole.model import Life, Span
from sim.product.workloads.wear import hold_back_commits
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, words
from sim.product.world.programs import Programs
from sim.product.world.stage import HEALING_S_MAX, Died, Stage

_MEMBERS: Final = [f"member-{number:02}" for number in range(12)]
#: Only the check of watches writes these, because other calls may still be running then.
_WATCHED: Final = ["older", "renewed", "removed", "younger"]
_LONGEST_TTL_S: Final = 4.0
_TTLS_S: Final = (0.05, 0.3, 1.0, _LONGEST_TTL_S, math.inf)
_FEW_DEAD: Final = 2
#: A Redis command adds this name, in order to move the key.
_MOVER: Final = "mover"


class _Version(NamedTuple):
    """One write of a name. A removal has no `value`."""

    life: Life
    value: bytes | None


class _Roster:
    """One set or map, and all writes of its names."""

    def __init__(self, stage: Stage, space: str, name: str) -> None:
        self._stage = stage
        self._draw = stage.world.random(name)
        self.space, self.name = space, name
        self._versions = {each: [_Version(Life(Span(0, 0), math.inf), None)] for each in _MEMBERS + _WATCHED}
        self.may_have_moved = False

    def _handle(self, client: Client) -> SetHandle | MapHandle:
        return client.set_(self.name) if self.space == "sets" else client.map_(self.name)

    async def change(self, client: Client) -> None:
        ttl_s = self._draw.choice((*_TTLS_S, None))
        await self.write(self._draw.sample(_MEMBERS, self._draw.randint(1, 3)), ttl_s, client)

    async def write(self, names: list[str], ttl_s: float | None, client: Client) -> None:
        """Add `names` for `ttl_s`, or remove them."""
        handle, span = self._handle(client), Span(self._stage.world.now_us)
        value = None if ttl_s is None else b"" if self.space == "sets" else b"%d" % span.start_us
        for name in names:
            self._versions[name].append(_Version(Life(span, ttl_s or math.inf), value))
        if ttl_s is None:
            await handle.remove(*names)
        elif isinstance(handle, SetHandle):
            await handle.add(*names, ttl=ttl_s)
        else:
            await handle.set_many(dict.fromkeys(names, value), ttl=ttl_s)
        span.end_us = self._stage.world.now_us
        self._stage.report.event(f"{self.name} has {names} for {ttl_s}, since {span}")

    async def move(self, gateways: Gateways) -> None:
        await asyncio.sleep(self._draw.uniform(0, 3))
        self.may_have_moved = True
        command = words("SADD", self.name, _MOVER) if self.space == "sets" else words("HSET", self.name, _MOVER, 1)
        with suppress(Died):
            await (await gateways.pick()).call([command])

    async def read(self, client: Client) -> int:
        """Check the names, and return their number."""
        handle, start_us = self._handle(client), self._stage.world.now_us
        found = await handle.items() if isinstance(handle, MapHandle) else dict.fromkeys(await handle.members(), b"")
        for name in _MEMBERS:
            allowed = self._allowed(name, start_us)
            self.expect(found.get(name) in allowed, f"has {found.get(name)!r} for {name}, not one of {allowed}")
        return len(found)

    async def count(self, client: Client) -> None:
        start_us = self._stage.world.now_us
        size = await self._handle(client).size()
        allowed = [self._allowed(name, start_us) for name in self._versions]
        least, most = sum(None not in each for each in allowed), sum(set(each) != {None} for each in allowed)
        self.expect(least <= size <= most + self.may_have_moved, f"has the size {size}, not {least} to {most}")

    async def watch(self, client: Client) -> None:
        """Check that a watch reports an older and a younger member, and no renewed or removed one."""
        older, renewed, removed, younger = _WATCHED
        await self.write([older, renewed, removed], _LONGEST_TTL_S, client)
        life, reported = self._versions[older][-1].life, list[object]()
        async with client.namespace(self.space).watch(key=self.name, expired=True) as watch:
            for name, ttl_s in ((renewed, math.inf), (removed, None), (younger, _LONGEST_TTL_S)):
                await self.write([name], ttl_s, client)
            if self._stage.world.now_us > life.earliest_us - 1e6:
                raise Unavailable("the calls were too slow for this check")
            while change := await watch.next(_LONGEST_TTL_S + 1):
                if isinstance(change, Change) and change.expired and change.field in _WATCHED:
                    reported.append(change.field)
        self.expect(reported == [older, younger], f"reports {reported} as expired")

    def _allowed(self, name: str, start_us: int) -> list[bytes | None]:
        """Return the values that a read may find if it began at `start_us`, and ends now."""
        versions, allowed = self._versions[name], list[bytes | None]()
        replaced_us = max(life.span.start_us for life, _ in versions if life.span.end_us <= start_us)
        for life, value in (each for each in versions if each.life.span.end_us >= replaced_us):
            allowed += [value] * (start_us <= life.latest_us) + [None] * (life.earliest_us <= self._stage.world.now_us)
        return allowed

    def expect(self, is_right: bool, text: str) -> None:
        self._stage.report.verdict("members", "" if is_right else f"{self.name} {text}")


async def _frees_room(cluster: Cluster, programs: Programs[Client], key: _Roster) -> None:
    slot = slot_of(key.space.encode(), key.name.encode())
    await programs.insist(partial(key.write, _MEMBERS[1:], 0.3))
    for _ in range(int(HEALING_S_MAX) // 4):
        await asyncio.sleep(1)
        live_count = await programs.insist(key.read)
        counts = sorted(len(each.fields) for node in cluster.nodes if (each := node.node.slots.keys.get(slot)))
        if is_small := max(counts[:3], default=0) <= live_count * 3 // 2 + _FEW_DEAD:
            break
    key.expect(is_small, f"has {live_count} names at rest, but nodes have {counts} fields")


async def run(stage: Stage) -> None:
    """Check that each name lives as long as its last write says, and that nodes then free its room."""
    draw = stage.world.random("workload")
    stage.patches.set(FieldType, "waste_min", _FEW_DEAD)
    cluster = Cluster(stage)
    gateways, programs = Gateways(cluster), Programs(cluster, lambda client: client)
    stays, moves = keys = [_Roster(stage, draw.choice(("sets", "maps")), name) for name in ("stays", "moves")]

    async def use() -> None:
        while stage.is_faulty:
            key = draw.choice(keys)
            await programs.call(draw.choice((key.change, key.change, key.read, key.count)), patience_s=0.2)
            await asyncio.sleep(draw.expovariate(8))

    for key in keys:
        await programs.insist(partial(key.write, _MEMBERS, draw.choice(_TTLS_S)))
    if draw.random() < 0.6:
        hold_back_commits(stage, cluster, lambda: programs.call(stays.read))
    stage.start_faults(0.6)
    cluster.start_faults()
    await asyncio.gather(use(), use(), moves.move(gateways))
    await stage.healed()
    for key in keys:
        await programs.insist(key.read)
    await programs.insist(draw.choice(keys).watch)
    await _frees_room(cluster, programs, stays)
