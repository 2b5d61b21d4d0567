"""Runs one seed."""

import gc
import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, Final

from quorumcache.core.client import hints
from sim.base.clock import START_US, World
from sim.base.patches import Patches
from sim.base.self_check import SelfCheck
from sim.machines.environment import replace_machine
from sim.machines.process import running
from sim.product.checkers.final_phase import check_writable
from sim.product.checkers.pages import forbid_damage
from sim.product.mutants import PRODUCT_MUTANTS
from sim.product.plan import plan_of
from sim.product.report import Report, Result
from sim.product.workloads import PARTS_OF_WHOLE, WITH_REAL_LIMITS, WORKLOADS, workload_of
from sim.product.world.gateways import simulate_gateways
from sim.product.world.limits import lower_limits
from sim.product.world.operator import Operator
from sim.product.world.stage import HEALING_S_MAX, Stage

#: A run that needs more virtual time or more events than this is stuck.
_RUN_US_MAX: Final = 600_000_000
_EVENTS_MAX: Final = 5_000_000


def run_seed(
    seed: int, workload: str = "", *, mutant: str = "", show: Callable[[str], None] | None = None, **settings: Any
) -> Result:
    """Run one seed, and return its violations and verdicts. Call this outside any event loop.

    By default, the seed chooses the workload too. `mutant` names a bug to put in. `show` gets each event as a line.
    `settings` replace those of the seed's `Plan`. The run ends soon after the first violation.
    """
    result = Result(seed, workload or workload_of(seed), mutant, settings=settings)
    world = World(seed)
    patches = Patches()
    plan = replace(plan_of(seed), **PARTS_OF_WHOLE.get(workload, {}) | settings)
    stage = Stage(world, plan, Report(world, result, show), patches)
    with ExitStack() as stack:
        if gc.isenabled():  # The collector would run finalizers at times that the seed does not decide.
            gc.disable()
            stack.callback(gc.enable)
        stack.callback(patches.undo)
        replace_machine(patches, world, stage.network, world.random("product"))
        if result.workload not in WITH_REAL_LIMITS:
            lower_limits(patches, stage.plan)
        patches.set(hints, "ROUND_US_MIN", round(1000 * plan.hints_from_ms))
        simulate_gateways(stage)
        forbid_damage(stage)
        logger = logging.getLogger("quorumcache")
        for name, value in (("handlers", [_Log(stage.report)]), ("propagate", False)):
            patches.set(logger, name, value)
        if mutant:
            patches.set(SelfCheck, "is_on", False)
            PRODUCT_MUTANTS[mutant].patch(patches)
        try:
            _play(stage, result.workload)
        finally:
            logger.handlers = [logging.NullHandler()]
            stage.end()
    return result


def _play(stage: Stage, workload: str) -> None:
    world = stage.world
    report = stage.report
    report.event(f"{workload}: {stage.plan}")
    main = stage.spawn(_work_and_check(stage, WORKLOADS[workload]))
    while not (
        main.done()
        or world.stuck
        or world.now_us - stage.skipped_us > START_US + _RUN_US_MAX
        or world.event_count > _EVENTS_MAX
    ):
        world.run_until(world.now_us + 100_000)
        if report.result.violations:
            return
    report.event(f"the run ends after {world.event_count} events")
    report.verdict("no-crash")
    if not main.done():
        report.verdict("progress", "the run does not end")
    elif isinstance(error := main.exception(), TimeoutError):
        report.verdict("progress", f"a call still fails {HEALING_S_MAX:g} s after the last fault")
    elif error is not None:
        report.bug("the workload has failed", error)
    else:
        report.verdict("progress")


async def _work_and_check(stage: Stage, workload: Callable[[Stage], Awaitable[None]]) -> None:
    operator = Operator(stage)
    stage.spawn(operator.watch())
    await workload(stage)
    await check_writable(stage, operator.unblocked)


class _Log(logging.Handler):
    """Turns the product's warnings into events. It logs an error with a traceback only for a bug."""

    def __init__(self, report: Report) -> None:
        super().__init__(logging.WARNING)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        name = getattr(running(), "name", "")
        text = f"{name} logs: {record.getMessage()}"
        if record.getMessage().startswith("unused pages"):
            self._report.note_setback(name)
        getattr(running(), "warnings", []).append(text)
        if record.exc_info and record.levelno >= logging.ERROR:
            self._report.bug(text, record.exc_info[1])
        else:
            self._report.event(text)
