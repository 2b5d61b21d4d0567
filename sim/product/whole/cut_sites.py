"""Ends some runs with sites that are cut off, change the same keys, and return at the same moment.

Checker `cut-sites`: a shown total has each add once. Each edit is in the final value once, or in a dead letter. At the
end, each copy equals the cluster. Sites have slow disks, and may be killed while they deliver.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from quorumcache.client import Client, Outbox
from quorumcache.client.outbox.conflicts import OnConflict, OutboxConflict
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.client.outbox.keeping import Keep
from quorumcache.driver.namespace.operations import Operations
from quorumcache.errors import DeadLettered
from sim.machines.process import current
from sim.product.whole.hazards import cut_off
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

_KEEP: Final = {"default": ["cat:"], "maps": ["cart:"], "counters": ["sold:"]}
WRITERS: Final = ("app", "leaked")
#: A plain key, a name of a map that exists, and a name of a map that the sites create.
_PLACES: Final = ("cat:tea", "cart:old", "cart:new")
_ADDS_COUNT: Final = 12
_CUT_S: Final = 8
_BEAT_US: Final = 3_000_000
#: A killed keeper's term has to end, and the next keeper has to read all keys.
SETTLING_S: Final = 20
_FLUSH_S_MAX: Final = 180
#: Each edit adds another power of this, so that a value shows how often it has each edit.
_RADIX: Final = 4


def _add_up(conflict: OutboxConflict) -> Any:
    return (conflict.theirs or 0) + conflict.mine - (conflict.base or 0)


async def _read(source: Client[Any] | Outbox, place: str) -> int:
    value = await source.get(place) if place.startswith("cat:") else (await source.map_(place).items()).get("tea")
    return int(value or 0)


async def _write(target: Client[Any] | Outbox, place: str, value: int) -> None:
    await (target.set(place, value) if place.startswith("cat:") else target.map_(place).set("tea", value))


class Site:
    """A directory, and the process that has it open."""

    def __init__(self, cluster: Cluster, writer: str, keep: Keep, rule: OnConflict | None) -> None:
        self._cluster = cluster
        self._writer = writer
        self._keep = keep
        self._rule = rule
        self.has_rule = rule is not None
        self._directory = cluster.stage.directory()
        self.process = cluster.stage.process(f"site {writer}")
        self._client: Client[Any] | None = None
        #: By the namespace.
        self._outboxes: dict[str, Outbox] = {}

    def restart(self) -> None:
        """Kill the process. The next one opens the directory with its first call."""
        self._cluster.stage.kill(self.process)
        self.process = self._cluster.stage.process(f"site {self._writer}")
        self._client, self._outboxes = None, {}

    async def run[T](self, work: Callable[[Outbox], Awaitable[T]], namespace: str = "default") -> T:
        """Return the result of `work` in the site's process."""

        def begin() -> Awaitable[T]:
            if self._client is None:
                self._client = self._cluster.client(self._writer)
            if namespace not in self._outboxes:
                client = self._client.namespace(namespace, serializer="json")
                self._outboxes[namespace] = client.outbox(self._directory, keep=self._keep, on_conflict=self._rule)
            return work(self._outboxes[namespace])

        return await self._cluster.stage.run_in(self.process, begin)

    async def flush(self) -> None:
        """Wait until the earlier changes are delivered, or one is a dead letter."""
        with suppress(DeadLettered):  # The verdict looks at the letters.
            await self.run(lambda outbox: outbox.flush(_FLUSH_S_MAX))


class CutSites:
    """Plays in a cluster of its own, which has the real time limits."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._draw = draw = stage.world.random("cut sites")
        self._cluster = cluster = Cluster(stage, "sites", has_real_times=True)
        self._sites = [Site(cluster, writer, _KEEP, _add_up if draw.random() < 0.8 else None) for writer in WRITERS]
        self._office = stage.process("office")
        self._is_disk_slow = False
        self._are_reads_late = False
        self._writes_together = False
        call, read = OutboxFile.call, Operations.read_values

        async def call_slowly(file: OutboxFile, work: Any, *, syncs: bool = False) -> Any:
            if self._is_disk_slow and any(site.process is current() for site in self._sites):
                await asyncio.sleep(draw.choice((0, 0, 0.2, 0.6)))
            if syncs and self._writes_together:  # The writes of a round follow a synced transaction.
                await asyncio.sleep((_BEAT_US - stage.world.now_us % _BEAT_US) / 1e6)
            return await call(file, work, syncs=syncs)

        async def read_late(operations: Operations, slots: Any) -> Any:
            outcomes = await read(operations, slots)
            if self._are_reads_late and current() is self._sites[0].process:
                await asyncio.sleep(draw.choice((0, 4)))
            return outcomes

        stage.patches.set(Operations, "read_values", read_late)
        stage.patches.set(OutboxFile, "call", call_slowly)

    async def play(self) -> None:
        """Give the verdict `cut-sites`."""
        await self._cluster.recovered()
        for place in _PLACES[:2]:
            await self._in_office(partial(_write, place=place, value=1))
        for site in self._sites:
            await site.flush()
        self._is_disk_slow = self._are_reads_late = True
        await self._sites[0].run(self._count)
        self._is_disk_slow, self._are_reads_late = self._draw.random() < 0.5, False
        await self._edit_apart()
        await asyncio.gather(*(site.flush() for site in self._sites))
        self._is_disk_slow = self._writes_together = False
        await asyncio.sleep(SETTLING_S)
        for place in _PLACES:
            await self._judge(place)
        for process in (self._office, *(site.process for site in self._sites)):
            process.kill()

    async def _count(self, outbox: Outbox) -> None:
        """Watch the total while deliveries and the keeper's reads pass each other."""
        for total in range(1, _ADDS_COUNT + 1):
            await outbox.counter("sold:tea").add()
            for _ in range(self._draw.randint(5, 30)):
                if (shown := await outbox.counter("sold:tea").value()) != total:
                    self._verdict(f"a site shows a total of {shown} after {total} adds")
                    return
                await asyncio.sleep(0.1)

    async def _edit_apart(self) -> None:
        for site in self._sites:
            cut_off(self._stage, site.process, self._cluster.nodes, _CUT_S * 1_000_000)
        await asyncio.sleep(1)
        for number, site in enumerate(self._sites, 1):

            async def edit(outbox: Outbox, amount: int = _RADIX**number) -> None:
                for place in _PLACES:
                    await _write(outbox, place, await _read(outbox, place) + amount)

            await site.run(edit)
        self._writes_together = self._draw.random() < 0.8
        await asyncio.sleep(_CUT_S - 1)
        if self._draw.random() < 0.4:
            await asyncio.sleep(self._draw.uniform(0, self._draw.choice((0.1, 3))))
            self._draw.choice(self._sites).restart()

    async def _judge(self, place: str) -> None:
        value = await self._in_office(lambda client: _read(client, place))
        for number, site in enumerate(self._sites, 1):
            letters = [x for x in await site.run(Outbox.dead_letters) if x.key == place]
            count = value // _RADIX**number % _RADIX
            if count > 1 or not (count or letters):
                self._verdict(f"{place} has the edit of site {number} {count} times, and its letters are {letters}")
            for letter in letters:
                if letter.cause not in (("undecided",) if site.has_rule else ("undecided", "conflict")):
                    self._verdict(f"site {number} has a needless dead letter: {letter}")
            shown = await site.run(lambda outbox: _read(outbox, place))
            self._verdict("" if shown == value else f"site {number} shows {shown} for {place}, and the cluster {value}")

    async def _in_office[T](self, work: Callable[[Client[Any]], Awaitable[T]]) -> T:
        async def connected() -> T:
            async with self._cluster.client() as client:
                return await work(client.namespace(serializer="json"))

        return await self._stage.run_in(self._office, connected)

    def _verdict(self, problem: str) -> None:
        self._stage.report.verdict("cut-sites", problem)
