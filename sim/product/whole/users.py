"""Runs actions in programs that are paused, killed and closed, and whose calls are cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from quorumcache.errors import Misuse, OutcomeUnknown, PermissionDenied, Unavailable
from sim.product.plan import log_uniform
from sim.product.stage import HEALING_S_MAX, Died
from sim.product.whole import collections, duties, edges, exact, listings, loaders, locks, values
from sim.product.whole.model import Span
from sim.product.whole.program import Program
from sim.product.whole.records import VALUES, Family, Key, Records
from sim.product.whole.turn import Act, Turn

_PARTS: Final = (values, exact, collections, loaders, listings, locks, edges, duties)
_ACTIONS: Final = [x for part in _PARTS for x in part.ACTIONS]
_PROGRAMS: Final = 3
#: After this time without a reply, a user makes the next call.
_PATIENCE_S: Final = 0.3


class Users:
    """The users of `spaces`. Each run has its own favourite actions, and leaves some out (swarm testing)."""

    def __init__(self, records: Records, spaces: Sequence[str]) -> None:
        self.records = records
        self.spaces = spaces
        self._stage = records.stage
        self._draw = draw = records.stage.world.random("users")
        self._weights = {each.act: each.weight * draw.choice((0.01, 1, 1, 4)) for each in _ACTIONS}
        if self._stage.plan.focus == "loaders":
            self._weights |= {loaders.load: 30, loaders.invalidate: 10}
        self._danger = draw.choice((0, 0.05, 0.2))
        self._programs = [self._start() for _ in range(_PROGRAMS)]
        self._calls: list[asyncio.Task[bool]] = []

    async def rush(self) -> None:
        """Let three users make a few calls each, in one namespace and at the same time."""
        space = self._draw.choice(self.spaces)
        await asyncio.gather(*(self._use(space) for _ in range(3)))

    async def finish(self) -> None:
        """Wait for all calls. Raises TimeoutError."""
        async with asyncio.timeout(HEALING_S_MAX):
            await asyncio.gather(*self._calls)

    async def tour(self, space: str) -> None:
        """Run each action of `space` alone, until it succeeds."""
        acts = [each.act for each in _ACTIONS if space in each.spaces]
        for act in self._draw.sample(acts, len(acts)):
            await self.insist(act, self.records.family(space))

    async def read_all(self, program: Program | None = None, copied: Span | None = None) -> None:
        """Read each key that was used, and its time to live."""
        await asyncio.gather(
            *(
                self.insist(act, family, key, program, copied)
                for family in self.records.families
                for key in family.keys
                for act in ((values.get, values.ttl) if key.space in VALUES else (collections.read, collections.ttl))
                if key.writes
            )
        )

    async def insist(
        self,
        act: Act,
        family: Family,
        key: Key | None = None,
        program: Program | None = None,
        copied: Span | None = None,
    ) -> None:
        """Repeat an action until it succeeds. Raises TimeoutError."""
        async with asyncio.timeout(HEALING_S_MAX):
            while True:
                t = self._turn(act, program or self._pick(), family)
                t.key, t.copied, t.is_calm = key or t.key, copied, self._stage.is_healed
                if await self._run(act, t):
                    return
                await asyncio.sleep(0.25)

    async def _use(self, space: str) -> None:
        draw, acts = self._draw, [each.act for each in _ACTIONS if space in each.spaces]
        for _ in range(draw.randint(1, 4)):
            await asyncio.sleep(draw.uniform(0, 8 * self._stage.plan.latency_us / 1e6))
            program, count = self._pick(), draw.choice((1, 1, 1, 2, 3))  # Calls that begin together share batches.
            if draw.random() < self._danger:
                self._stage.endanger(program.process)
            for act in draw.choices(acts, [self._weights[each] for each in acts], k=count):
                limit_s = log_uniform(draw, 0.0001, 0.05) if draw.random() < self._danger / 4 else None
                turn = self._turn(act, program, self.records.family(space))
                self._calls.append(self._stage.spawn(self._run(act, turn, limit_s)))
            await asyncio.wait(self._calls[-count:], timeout=_PATIENCE_S)
            if draw.random() < 0.02:
                program.process.create_task(program.close())

    def _turn(self, act: Act, program: Program, family: Family) -> Turn:
        family.calls_count += 1
        return Turn(self.records, program, family, act.__name__.strip("_"))

    async def _run(self, act: Act, t: Turn, limit_s: float | None = None) -> bool:
        """Run a turn, and cancel it after `limit_s`. Return whether it succeeded."""

        async def work() -> None:
            t.span.start_us = t.now_us
            async with asyncio.timeout(limit_s):
                await act(t)

        report = self._stage.report
        report.result.counts["calls"] += 1
        t.family.unknown_count += 1
        try:
            await self._stage.run_in(t.program.process, work)
        except Exception as error:  # noqa: BLE001 - any other error is a violation
            text = t.tell(f"the call of {t.span} on {t.key.name} fails: {error!r}")
            t.family.unknown_count -= isinstance(error, Unavailable)
            if not (self._may_raise(t.program, error) or (limit_s and isinstance(error, TimeoutError))):
                report.bug(text, error)
            return False
        finally:
            t.span.end_us = t.now_us
        t.family.unknown_count -= 1
        report.result.counts["replies"] += 1
        return True

    def _may_raise(self, program: Program, error: Exception) -> bool:
        if isinstance(error, PermissionDenied):
            return program.writer not in self.records.writers
        return isinstance(error, Died | Unavailable | OutcomeUnknown) or (program.is_closed and type(error) is Misuse)

    def _pick(self) -> Program:
        at = self._draw.randrange(_PROGRAMS)
        program = self._programs[at]
        is_dismissed = program.writer not in self.records.writers and self._draw.random() < 0.3
        if program.process.is_stopped or program.is_closed or is_dismissed:
            self._programs[at] = self._start()
        return self._programs[at]

    def _start(self) -> Program:
        program = Program(self.records, self._draw.choice(self.records.writers))
        if self._draw.random() < 0.4:
            program.process.create_task(program.enter())
        return program
