"""Finds the first seed that catches each mutant. Every second seed uses the settings in `Mutant.aim`."""

import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from sim.base.jobs import mapped
from sim.protocol import scenarios
from sim.protocol.engine.features import features_of, with_needed
from sim.protocol.mutants import MUTANTS, applied
from sim.protocol.results import run
from sim.protocol.settings import FEATURES, SimConfig

#: These features take operations and time away from an aim that does not name them.
_DISTRACTING: Final = frozenset(("types", "exact", "primary", "transactions", "outage", "epochs"))


class Hunted(NamedTuple):
    """The result for one mutant.

    `survived` is the seed that caught it, or the number of seeds if none did. `checker` is the checker that caught it,
    or "". `aimed` is True if the seed that caught it used the mutant's aim.
    """

    name: str
    survived: int
    checker: str
    text: str
    aimed: bool
    wall_s: float


def aimed(config: SimConfig, aim: dict[str, Any], seed: int) -> SimConfig:
    """Return the settings for a seed that uses `aim`."""
    changes = dict(aim)
    scenario = changes.pop("scenario", "")
    if scenario:
        config = scenarios.load(scenario, config)
    wanted = changes.pop("features_add", ())
    unwanted = set(changes.pop("features_drop", ()))
    if wanted or unwanted:
        unwanted |= _DISTRACTING - with_needed(wanted)
        drawn = features_of(config.but(**changes), seed, None)
        # Keep a random half of the drawn features. Any of them may hide this bug, or be needed to expose it.
        draw = random.Random(f"{seed} aim")
        changes["features"] = tuple(
            name
            for name in FEATURES
            if name in wanted or (name in drawn and unwanted.isdisjoint(with_needed([name])) and draw.random() < 0.5)
        )
    return replace(config, **changes)


def hunt_one(
    name: str, count: int, *, mutated: bool = True, first: int = 0, only_aimed: bool = False, start: int = 0
) -> Hunted:
    """Run the seed `first` and then `count` seeds from `start` on, until one fails only with the mutant.

    If the mutant has an aim, odd seeds use it, and `only_aimed` skips the others after `first`.
    With `mutated=False`, run the same seeds without the bug.
    """
    began = time.perf_counter()
    mutant = MUTANTS[name]
    base = SimConfig()
    seeds = range(start | 1, start + count, 2) if only_aimed and mutant.aim else range(start, start + count)
    for seed in dict.fromkeys((first, *seeds)):
        is_aimed = bool(mutant.aim) and seed % 2 == 1
        config = aimed(base, dict(mutant.aim), seed) if is_aimed else base
        with applied(name if mutated else None):
            found = run(config, seed)
        if not found.violations or (mutated and run(config, seed).violations):
            continue
        violation = found.violations[0]
        return Hunted(name, seed, violation.checker, violation.text, is_aimed, time.perf_counter() - began)
    return Hunted(name, count, "", "", False, time.perf_counter() - began)


def hunt(names: Sequence[str], count: int, *, jobs: int = 1, start: int = 0) -> Iterator[Hunted]:
    """Look for a seed that catches each of the named mutants, and yield the results in order."""
    return mapped(partial(hunt_one, count=count, first=start, start=start), names, jobs)
