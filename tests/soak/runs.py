"""Runs one seed, or one round with real processes, and returns what the page needs to know about it."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Final

from sim.base.record import MESSAGE_COLUMNS, MESSAGE_KINDS
from sim.product.runner import run_seed
from sim.protocol import scenarios
from sim.protocol.checkers import ALL
from sim.protocol.engine.own_parts import plan_for
from sim.protocol.results import engine_for
from sim.protocol.settings import SimConfig
from tests.soak import lines, processes

_KIND_AT: Final = MESSAGE_COLUMNS.index("kind")


@dataclass
class Outcome:
    """The result of one run. `excuses` has, for each checker, why it gave no verdict, or an empty string."""

    part: str
    replay: str
    violation: str = ""
    excuses: dict[str, str] = field(default_factory=dict)
    events: Counter[str] = field(default_factory=Counter)
    #: By type: the messages of the core's simulator, and those of them that the adversary made.
    sent: Counter[str] = field(default_factory=Counter)
    forged: Counter[str] = field(default_factory=Counter)
    lines_run: lines.Lines = field(default_factory=dict)


def run_simulated(seed: int) -> Outcome:
    """Run a seed. Of three seeds, one has default settings, one a scenario, and one the whole product."""
    turn, part = divmod(seed, 3)
    scenario = _scenario_at(turn) if part == 1 else ""
    outcome = run_product(turn) if part == 2 else run_core(seed, scenario)
    outcome.lines_run = lines.newly_run()
    return outcome


def _scenario_at(turn: int) -> str:
    """Return a scenario. Those with one fixed script vary little, so together they get only every fourth turn."""
    names = _scenarios_with_script(turn % 4 == 0)
    return names[(turn // 4 if turn % 4 == 0 else turn - turn // 4) % len(names)]


@cache
def _scenarios_with_script(has_script: bool) -> list[str]:
    return [name for name in scenarios.names() if (scenarios.load(name).script not in (None, "any")) == has_script]


def run_core(seed: int, scenario: str = "") -> Outcome:
    """Run a seed of the core's simulator."""
    replay = f"python -m sim run --seed {seed}{scenario and f' --scenario {scenario}'}"
    config = scenarios.load(scenario) if scenario else SimConfig()
    with _guarded(Outcome("scenarios" if scenario else "default seeds", replay)) as outcome:
        with engine_for(config, seed, plan_for(config, seed), ALL) as engine:
            engine.run()
        record = engine.record
        outcome.violation = "; ".join(f"{each.checker}: {each.text}" for each in record.violations[:1])
        outcome.excuses = engine.excuses
        outcome.events = Counter(kind for _, kind, _, _ in record.faults) + Counter(operations=record.op_count)
        outcome.sent = Counter(MESSAGE_KINDS[row[_KIND_AT]] for row in record.messages)
        outcome.forged = engine.conspiracy.forged
    return outcome


def run_product(seed: int) -> Outcome:
    with _guarded(Outcome("whole product", f"python -m sim.product run {seed} --trace")) as outcome:
        found = run_seed(seed)
        outcome.violation = "; ".join(f"{each.checker}: {each.text}" for each in found.violations[:1])
        outcome.excuses = {f"{name} (product)": excuse for name, excuse in found.excuses.items()}
        outcome.events = found.counts
    return outcome


def run_processes(seed: int, seconds: float) -> Outcome:
    replay = f"python -m tests.soak --processes-only --seed {seed} --minutes {seconds / 60:g}"
    with _guarded(Outcome("real processes", replay)) as outcome:
        found = asyncio.run(processes.run(seed, seconds))
        outcome.violation, outcome.events = "; ".join(found.violations[:3]), found.counts
    return outcome


@contextmanager
def _guarded(outcome: Outcome) -> Iterator[Outcome]:
    try:
        yield outcome
    except Exception as problem:  # noqa: BLE001 - A crash is a failure to report, and must not end the other runs.
        outcome.violation = f"crashed: {problem!r}"
