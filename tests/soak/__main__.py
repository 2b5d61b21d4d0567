"""The command behind `make soak`. Exit status: 0 if all runs passed, 1 if one failed, 2 for bad options."""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, field
from typing import Final

from sim import scenarios
from sim.campaign import Verdicts
from sim.product.runner import run_seed
from sim.progress import shown
from sim.results import run
from sim.settings import SimConfig
from sim.world.record import MESSAGE_COLUMNS, MESSAGE_KINDS
from tests.soak import processes

#: The share of the time for real processes, and the longest single run with them.
_PROCESSES_SHARE: Final = 0.2
_PROCESSES_S_MAX: Final = 60.0
_KIND_AT: Final = MESSAGE_COLUMNS.index("kind")
_DEFAULT, _PRODUCT = "default seeds", "whole product"


@dataclass
class Outcome:
    """The result of one run. `excuses` has, for each checker, why it gave no verdict, or an empty string."""

    part: str
    replay: str
    violation: str = ""
    excuses: dict[str, str] = field(default_factory=dict)
    events: Counter[str] = field(default_factory=Counter)
    messages: set[str] = field(default_factory=set)


def run_core(seed: int, scenario: str) -> Outcome:
    outcome = Outcome(scenario or _DEFAULT, f"python -m sim run --seed {seed}{scenario and f' --scenario {scenario}'}")

    def fill() -> None:
        found = run(scenarios.load(scenario) if scenario else SimConfig(), seed)
        outcome.violation = "; ".join(f"{each.checker}: {each.text}" for each in found.violations[:1])
        outcome.excuses = found.excuses
        outcome.events = Counter(kind for _, kind, _, _ in found.faults) + Counter(operations=found.op_count)
        outcome.messages = {MESSAGE_KINDS[row[_KIND_AT]] for row in found.messages}

    return _guarded(outcome, fill)


def run_product(seed: int) -> Outcome:
    outcome = Outcome(_PRODUCT, f"python -m sim.product run {seed} --trace")

    def fill() -> None:
        found = run_seed(seed)
        outcome.violation = "; ".join(map(str, found.violations[:1]))
        outcome.excuses = {f"{name} (product)": "" for name in found.verdicts}
        outcome.excuses |= {f"{name} (product)": "a part was too long to decide" for name in found.undecided}

    return _guarded(outcome, fill)


def run_processes(seed: int, seconds: float) -> Outcome:
    outcome = Outcome(
        "real processes", f"python -m tests.soak --processes-only --seed {seed} --minutes {seconds / 60:g}"
    )

    def fill() -> None:
        found = asyncio.run(processes.run(seed, seconds))
        outcome.violation, outcome.events = "; ".join(found.violations[:3]), found.counts

    return _guarded(outcome, fill)


def _guarded(outcome: Outcome, fill: Callable[[], None]) -> Outcome:
    try:
        fill()
    except Exception as problem:  # noqa: BLE001 - A crash is a failure to report, and must not end the other runs.
        outcome.violation = f"crashed: {problem!r}"
    return outcome


class Page:
    """Adds up outcomes."""

    def __init__(self) -> None:
        self.runs: Counter[str] = Counter()
        self.failed: list[Outcome] = []
        self._events: Counter[str] = Counter()
        self._messages: set[str] = set()
        self._verdicts = Verdicts()

    def add(self, outcome: Outcome) -> None:
        self.runs[outcome.part] += 1
        self._events += outcome.events
        self._messages |= outcome.messages
        self._verdicts.add(outcome.excuses)
        if outcome.violation:
            self.failed.append(outcome)

    def lines(self) -> list[str]:
        unsent = [kind for kind in MESSAGE_KINDS if kind not in self._messages]
        return [
            f"Ran: {_counted(self.runs)}",
            f"Events: {_counted(self._events)}",
            *([f"Never sent in the core's simulator: {', '.join(unsent) or 'no message'}"] if self._messages else []),
            *self._verdicts.lines(),
            *(f"FAILED: {each.violation}\n  replay: {each.replay}" for each in self.failed),
            f"{self.runs.total()} runs: {len(self.failed)} failed",
        ]


def _counted(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in counts.most_common())


def simulate(page: Page, first_seed: int, seconds: float, jobs: int) -> None:
    """Run seeds for `seconds`. Of three seeds, one has default settings, one a scenario, and one the whole product."""
    names, began_s, seed = scenarios.names(), time.monotonic(), first_seed
    running: set[Future[Outcome]] = set()
    with ProcessPoolExecutor(jobs) as pool, shown("seconds of simulation", round(seconds)) as tell:
        while (spent_s := time.monotonic() - began_s) < seconds or running:
            while spent_s < seconds and len(running) < 2 * jobs:
                turn, part = divmod(seed, 3)
                scenario = names[turn % len(names)] if part == 1 else ""
                running.add(pool.submit(run_product, seed) if part == 2 else pool.submit(run_core, seed, scenario))
                seed += 1
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for each in done:
                page.add(each.result())
            tell(min(round(spent_s), round(seconds)), f"{page.runs.total()} runs, {len(page.failed)} failed")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description="Look for rare faults for a while.")
    parser.add_argument("--minutes", type=float, default=10, help="how long to run (default: 10)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed (default: random)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="simulations at once")
    parser.add_argument("--processes-only", action="store_true", help="only kill real nodes")
    options = parser.parse_args()
    if not 0 < options.minutes < 10**6 or options.jobs < 1 or options.seed < 0:
        parser.error("--minutes and --jobs must be above 0, and --seed must not be negative")
    page, seconds = Page(), 60 * options.minutes
    real_s = seconds if options.processes_only else seconds * _PROCESSES_SHARE
    print(f"Soak from seed {options.seed}. Ctrl-C ends it early.", flush=True)
    is_whole = False
    try:
        if real_s < seconds:
            simulate(page, options.seed, seconds - real_s, options.jobs)
        for number, at_s in enumerate(range(0, max(1, round(real_s)), round(_PROCESSES_S_MAX))):
            print(f"killing real nodes: {at_s} of {real_s:.0f} s", file=sys.stderr, flush=True)
            page.add(run_processes(options.seed + number, min(_PROCESSES_S_MAX, real_s - at_s)))
        is_whole = True
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
    print(*page.lines(), sep="\n")
    return 1 if page.failed else 0 if is_whole else 130


if __name__ == "__main__":
    sys.exit(main())
