"""The first part of the workload `outbox`: short scripts that meet each rule of a delivery, whatever the seed."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.outbox.outbox import Outbox
from quorumcache.client.outbox.rounds import Round
from sim.machines.outbox_files import clone_outbox
from sim.machines.process import Process, current
from sim.product.workloads.outbox_clones import NOTICE_US, drain
from sim.product.world.cluster import Cluster

_TTL_S: Final = 10
_DAY_US: Final = 86_400_000_000


class _Program:
    """A process with an outbox. Its first round halts at `halt`: "before" or "after" its writes."""

    def __init__(self, cluster: Cluster, disk: Path, halt: str) -> None:
        self._cluster = cluster
        self.disk = disk
        self.halt = halt
        self.process = cluster.stage.process("script")
        self.has_halted = False
        self._outbox: Outbox | None = None

    async def run(self, work: Callable[[Outbox], Awaitable[Any]]) -> Any:
        def begin() -> Awaitable[Any]:
            self._outbox = self._outbox or self._cluster.client().namespace(serializer="json").outbox(self.disk)
            return work(self._outbox)

        result = await self._cluster.stage.run_in(self.process, begin)
        while self.halt and not self.has_halted:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        return result

    async def reach(self, point: str) -> None:
        while self.halt == point:
            self.has_halted = True
            await asyncio.sleep(0.02)

    async def end(self) -> list[int]:
        """Deliver everything, and return the amounts of the dead letters."""
        self.halt = ""
        await self.run(drain)
        letters = await self.run(Outbox.dead_letters)
        self.process.kill()
        return [letter.amount for letter in letters]


class Scripts:
    """Each script has its own key and disks, and knows its one right result."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stage = cluster.stage
        self._reader: Client[Any] = cluster.client().namespace(serializer="json")
        self._programs: dict[Process, _Program] = {}
        call = Round.call
        finish = Round.finish

        async def call_and_halt(round_: Round, work: Any, *, syncs: bool = False) -> Any:
            result = await call(round_, work, syncs=syncs)
            if syncs and current() in self._programs:
                await self._programs[current()].reach("before")
            return result

        async def halt_and_finish(round_: Round) -> None:
            if current() in self._programs:
                await self._programs[current()].reach("after")
            await finish(round_)

        self._stage.patches.set(Round, "call", call_and_halt)
        self._stage.patches.set(Round, "finish", halt_and_finish)

    async def play(self) -> None:
        """Run all scripts, and give their verdicts."""
        await self._killed("killed after the write", "after", (5, []))
        await self._killed("killed and deleted", "after", (0, []), deletes=True)
        await self._killed("killed for two weeks", "before", (5, []), days=14)
        await self._killed("killed for 46 days", "before", (0, [5]), days=46)
        await self._calls_during_round("overlap")
        await self._early("early")
        await self._image("image")
        await self._twins("twins")
        await self._twins("stopped twin", is_stopped=True)
        await self._twins("twins with a ttl", expires=True)

    async def _killed(self, key: str, halt: str, expected: object, days: int = 0, deletes: bool = False) -> None:
        (killed := await self._adding(key, 5, halt=halt)).process.kill()
        if deletes:
            await self._reader.counter(key).delete()
        await self._skip(days * _DAY_US)
        await self._judge(key, expected, self._start(killed.disk))

    async def _calls_during_round(self, key: str) -> None:
        async def change(outbox: Outbox, *numbers: int) -> None:
            for number in numbers:
                await outbox.counter(key).add(number)
                await outbox.siblings(key, merge=max).write(number)

        program = self._start(halt="after")
        siblings = self._reader.siblings(key, merge=max)
        await program.run(lambda outbox: change(outbox, 900))
        await siblings.delete()
        await program.run(lambda outbox: change(outbox, 20, 1))
        await self._judge(key, (921, []), program)
        self._compare(key, await siblings.value(), 20)

    async def _early(self, key: str) -> None:
        """A worker dies before its agent has started. The next one changes one of its members again."""
        disk = self._stage.directory()
        process = self._stage.process("script")

        async def change() -> None:
            outbox = Client(agent=disk / "agent.sock").outbox(disk)
            await outbox.counter(key).add(5)
            await outbox.set_(key).add("kept", "removed")

        await self._stage.run_in(process, change)
        process.kill()
        await (program := self._start(disk)).run(lambda outbox: outbox.set_(key).remove("removed"))
        await self._judge(key, (5, []), program)
        self._compare(key, sorted(await self._reader.set_(key).members()), ["kept"])

    async def _image(self, key: str) -> None:
        original = self._start()

        async def add_and_clone(outbox: Outbox) -> list[Path]:
            await outbox.counter(key).add(100)
            return [self._clone(original, with_memory=False) for _ in range(2)]

        clones = [await self._adding(key, 1, disk) for disk in await original.run(add_and_clone)]
        await self._judge(key, (102, []), original, *clones)

    async def _twins(self, key: str, is_stopped: bool = False, expires: bool = False) -> None:
        """A twin reads, its original writes, and the twin sends higher totals: soon, or minutes later."""
        await (original := await self._adding(key, 100)).run(drain)
        await self._skip(NOTICE_US)
        if expires:
            await self._reader.counter(key).expire(_TTL_S)

        async def raise_both_totals(outbox: Outbox) -> None:
            await outbox.counter(key).add(2**41)
            await outbox.counter(key).add(-(2**40))

        await (twin := self._start(self._clone(original, with_memory=True), "before")).run(raise_both_totals)
        await original.run(lambda outbox: outbox.counter(key).add(1))
        await original.run(drain)
        await self._skip(0 if expires else NOTICE_US if is_stopped else 40_000_000)
        twin.halt = ""
        await twin.run(drain)
        if expires:
            await asyncio.sleep(_TTL_S)
            await self._judge(key, (0, [1]), original, twin)
            return
        await self._skip(NOTICE_US)
        await self._judge(key, (101, [2**40]) if is_stopped else (100 + 2**40, [1]), original, twin)

    def _start(self, disk: Path | None = None, halt: str = "") -> _Program:
        program = _Program(self._cluster, disk or self._stage.directory(), halt)
        self._programs[program.process] = program
        return program

    async def _adding(self, key: str, amount: int, disk: Path | None = None, halt: str = "") -> _Program:
        await (program := self._start(disk, halt)).run(lambda outbox: outbox.counter(key).add(amount))
        return program

    def _clone(self, program: _Program, with_memory: bool) -> Path:
        clone_outbox(program.disk, disk := self._stage.directory(), with_memory=with_memory)
        return disk

    async def _skip(self, duration_us: int) -> None:
        if duration_us:
            self._stage.skip(duration_us)
            await asyncio.sleep(2)

    async def _judge(self, key: str, expected: object, *programs: _Program) -> None:
        letters = [amount for program in programs for amount in await program.end()]
        self._compare(key, (await self._reader.counter(key).value(), letters), expected)

    def _compare(self, key: str, found: object, expected: object) -> None:
        problem = f"the script {key!r} ends with {found}, not {expected}"
        self._stage.report.verdict("outbox", "" if found == expected else problem)
