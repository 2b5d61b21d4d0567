"""Finds a seed that catches a mutant. It skips the seeds whose settings do not suit the mutant's aim."""

import itertools
from collections.abc import Iterator

from sim.product.mutants import PRODUCT_MUTANTS
from sim.product.plan import plan_of
from sim.product.report import Result
from sim.product.runner import run_seed


def suitable_seeds(name: str, first: int) -> Iterator[int]:
    """Yield the seeds from `first` on that draw the settings of the mutant's aim. By default, no fault is long."""
    aim = PRODUCT_MUTANTS[name].aim
    wanted = {"long_chance": 0} | {key: value for key, value in aim.items() if key not in ("workload", "action")}
    return (seed for seed in itertools.count(first) if wanted.items() <= vars(plan_of(seed)).items())


def hunt(name: str, first: int, count: int) -> tuple[int, Result] | None:
    """Run up to `count` suitable seeds, until one fails only with the mutant. Return how many ran, and its result."""
    aim = PRODUCT_MUTANTS[name].aim
    workload = aim["workload"]
    settings = {key: value for key, value in aim.items() if key == "action"}
    for runs, seed in enumerate(itertools.islice(suitable_seeds(name, first), count), 1):
        result = run_seed(seed, workload, mutant=name, **settings)
        # A mutant that no longer fits the code crashes or hangs, which proves nothing about the checkers.
        is_caught = result.violations and result.violations[0].checker not in ("no-crash", "progress")
        if is_caught and not run_seed(seed, workload, **settings).violations:
            return runs, result
    return None
