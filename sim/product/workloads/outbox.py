"""Several processes share an outbox through kills, deletions, a rotated key, and weeks in which all machines sleep.

Checker `outbox`: each accepted add counts once, and each name ends with its last change. Only a rotated key, a twin or
more than two weeks excuse a dead letter.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.outbox.changes import OutboxLetter
from quorumcache.client.outbox.outbox import Outbox
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import PUT
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.checkpoints import is_checkpoint
from quorumcache.core.types.counter import encode_totals
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime.requests import WriteSlot
from quorumcache.errors import OutcomeUnknown, Unavailable
from sim.machines.environment import FastKey
from sim.machines.outbox_files import simulate_outboxes
from sim.machines.process import AWAIT, Process, current
from sim.product.workloads.outbox_clones import DIGITS, Clones, digit, drain
from sim.product.workloads.outbox_scripts import Scripts
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.programs import Programs
from sim.product.world.stage import HEALING_S_MAX, Stage

_DAY_US: Final = 86_400_000_000
#: The sign of the amounts for each kind of counter. Users delete the last kind.
_SIGNS: Final = {"up": 1, "down": -1, "deleted": 1}
_MAX_AGE_DAYS: Final = 20
_PROMISED_DAYS: Final = 14


@dataclass
class _Add:
    #: How often it may be in the final sum.
    least: int = 0
    most: int = 1


def union(values: Iterable[list[int]]) -> list[int]:
    """Merge siblings that are lists of numbers."""
    return sorted({item for value in values for item in value})


class _Site:
    """The programs of one host, and all that they were told."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.draw = stage.world.random("workload")
        self.cluster = Cluster(stage, more=[NamespaceInfo("siblings", type="siblings")])
        self.reader: Client[Any] = self.cluster.client().namespace(serializer="json")
        self.programs = Programs(self.cluster, self._setup)
        self.writer = "leaked"
        self.processes: list[Process] = []
        self.letters: list[OutboxLetter] = []
        #: The causes of dead letters that the events since the last flush allow.
        self._excuses: set[str] = set()
        self.adds: dict[str, list[_Add]] = {key: [] for key in _SIGNS}
        #: By type and name: the last value. None stands for a removal.
        self.values: dict[tuple[str, str], int | None] = {}
        self.items: set[int] = set()
        self._directory = stage.directory()
        self._numbers = count()
        self._is_deleting = False
        self._has_agent = stage.world.random("agent").random() < 0.4
        self._agents: dict[str, SimulatedAgent] = {}

    def _agent(self) -> SimulatedAgent:
        if self.writer not in self._agents:
            self.stage.report.event("the workers use an agent", "agents")
            self._agents[self.writer] = SimulatedAgent(self.cluster, lambda: self.stage.process("agent"), self.writer)
        return self._agents[self.writer]

    def _setup(self, _client: Client) -> Outbox:
        self.processes.append(current())
        cache = (self._agent().worker() if self._has_agent else self.cluster.client(self.writer)).namespace(
            serializer="json"
        )
        return cache.outbox(self._directory, durability="process", max_age=f"{_MAX_AGE_DAYS}d", bytes_max=1 << 20)

    async def use(self) -> None:
        while self.stage.is_faulty:
            if self._has_agent and self.draw.random() < 0.3:
                self.stage.endanger(self._agent().process)
            await self.programs.call(self.draw.choice((self.add, self.add, self._change, self._write)))
            await self.stage.think()

    async def add(self, outbox: Outbox) -> None:
        key = self.draw.choice(list(_SIGNS))
        if len(adds := self.adds[key]) < DIGITS:
            adds.append(add := _Add())
            is_safe = not (key == "deleted" and self._is_deleting)
            add.least = int(is_safe)  # A simulated process stores a change in the step in which it is called.
            self.stage.report.event(f"{current().name} makes add {len(adds) - 1} of {key}")
            await outbox.counter(key).add(_SIGNS[key] * 4 ** (len(adds) - 1))

    async def _change(self, outbox: Outbox) -> None:
        kind = self.draw.choice(("set", "map"))
        name = self.draw.choice("ab")
        value = None if self.draw.random() < 0.3 else kind == "set" or next(self._numbers)
        self.values[kind, name] = value
        self.stage.report.event(f"{current().name} sets {name} of the {kind} to {value}")
        if kind == "set":
            await (outbox.set_(kind).remove(name) if value is None else outbox.set_(kind).add(name))
        else:
            await (outbox.map_(kind).remove(name) if value is None else outbox.map_(kind).set(name, value))

    async def _write(self, outbox: Outbox) -> None:
        self.items.add(item := next(self._numbers))
        await outbox.siblings("items", merge=union).write([item])

    async def delete(self) -> None:
        """Delete a counter now and then. An add that was seen before must not return."""
        counter = self.reader.counter("deleted")
        adds = self.adds["deleted"]
        while self.stage.is_faulty or self._is_deleting:
            await asyncio.sleep(self.draw.uniform(0, 0.3))
            with suppress(Unavailable, OutcomeUnknown):
                if not (seen := await counter.value()) and not self._is_deleting:
                    continue
                self._is_deleting = True
                for add in adds:
                    add.least = 0
                await counter.delete()
                self._is_deleting = False
                self.stage.report.event(f"the counter is deleted at {seen}", "deletions")
                for place, add in enumerate(adds):
                    add.most *= not digit(seen, place)

    async def interrupt(self) -> None:
        """Kill all processes at any step of a delivery."""

        def kill_all() -> None:
            for process in self.processes:
                if not process.is_dead:
                    self.stage.kill(process)

        async def deliver(outbox: Outbox) -> None:
            await self.add(outbox)
            step, most = self.draw.choice(((AWAIT, 16), ("Prepare", 6), ("Commit", 6)))
            current().after(self.draw.randint(1, most), step, kill_all)
            await drain(outbox)

        await self.programs.call(deliver)
        kill_all()

    async def flush(self) -> None:
        """Deliver everything, and judge the further dead letters."""
        report = self.stage.report
        await self.programs.insist(drain)
        for letter in (await self.programs.insist(lambda outbox: outbox.dead_letters()))[len(self.letters) :]:
            self.letters.append(letter)
            if letter.cause in self._excuses:
                report.leave_out("outbox", "dead letters after a month or a rotation", f"a dead letter: {letter}")
            else:
                report.verdict("outbox", f"a needless dead letter: {letter}")
        self._excuses.clear()

    async def sleep(self) -> None:
        """Interrupt a delivery, perhaps rotate the key, and let days pass."""
        await self.stage.healed()
        await self.flush()
        await self.interrupt()
        if self.writer == "leaked" and self.draw.random() < 0.25:
            self.writer = "rotated"
            self._excuses.add("undecided")
            await self.cluster.change(lambda now: amend.rotate_key(now, "leaked", FastKey(self.writer).public))
            self.stage.report.event("the key is rotated", "rotations")
        days = self.draw.choice((0, _PROMISED_DAYS, _PROMISED_DAYS, 46))
        self.stage.skip(days * _DAY_US)
        self.stage.report.event(f"{days} days have passed", "sleeps")
        if days > _MAX_AGE_DAYS:
            self._excuses |= {"undecided", "too old"}
            await self._cause_checkpoint()

    async def _cause_checkpoint(self) -> None:
        """Leave so many ended fields behind that a checkpoint takes those of the outbox too."""
        operations = operations_of(self.reader.namespace("counters"))
        await asyncio.sleep(5)
        end = (self.stage.world.now_us + 1_000_000).to_bytes(8)
        fields = [FastKey("app").public + number.to_bytes(8) + end for number in range(20)]
        slots = [field_slot(operations.base_slot(key), field) for key in ("up", "down") for field in fields]
        await operations.run_many([WriteSlot(slot, PUT, details=encode_totals(0, 0)) for slot in slots], is_write=True)
        await asyncio.sleep(6)
        stored = self.cluster.nodes[0].node.slots.current.values()
        self.stage.report.result.counts["checkpoints"] += sum(is_checkpoint(each.header) for each in stored)

    async def problems(self) -> list[str]:
        """Return each difference between the cluster and the changes that the outbox has accepted."""
        problems = []
        letters = self.letters
        for key, total in (await self.reader.counter_values(self.adds)).items():
            undecided = sum(letter.amount for letter in letters if letter.key == key)
            adds = self.adds[str(key)]
            for place, add in enumerate([*adds, _Add(0, 0)]):
                if not add.least - digit(undecided, place) <= (times := digit(total, place)) <= add.most:
                    problems.append(f"add {place} of {key!r} counts {times} times")
        found: dict[str, dict[str, Any]] = {"set": dict.fromkeys(await self.reader.set_("set").members(), True)}
        found["map"] = await self.reader.map_("map").items()
        kept_back = {(letter.type, letter.name) for letter in letters}
        for (kind, name), value in self.values.items():
            if found[kind].get(name) != value and (kind, name) not in kept_back:
                problems.append(f"{name} of the {kind} is {found[kind].get(name)}, not {value}")
        if (items := await self.reader.siblings("items", merge=union).value([])) != sorted(self.items):
            problems.append(f"the siblings are {items}, not {sorted(self.items)}")
        return problems


async def run(stage: Stage) -> None:
    """Check that each accepted add counts once, and that each name ends with its last change."""
    simulate_outboxes(stage.patches, lambda: current().on_death)
    site = _Site(stage)
    await Scripts(site.cluster).play()
    for _ in range(2):
        site.cluster.start_faults(0.5)
        await asyncio.gather(site.delete(), *(site.use() for _ in range(3)))
        await site.sleep()
    await site.flush()
    clones = Clones(site.cluster)
    await site.cluster.amid_faults(*(clones.use() for _ in range(3)), share=0.3)
    await clones.settle()
    async with asyncio.timeout(HEALING_S_MAX):
        while True:
            await asyncio.sleep(2)
            with suppress(Unavailable):
                return stage.report.verdict("outbox", "\n".join(await site.problems() + await clones.problems()))
