"""Seeds catch the mutants. A seed counts only if it passes without the mutant."""

import inspect
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

import sim
from quorumcache.core.node.node import ANSWERS, ANSWERS_BY_CLIENT
from sim.base.patches import Patches
from sim.product.mutants import PRODUCT_MUTANTS
from sim.protocol.mutants import MUTANTS, SEARCHED, TESTED, applied, hunt
from sim.protocol.mutants.hunt import hunt_one
from sim.protocol.settings import SimConfig


def test_seeds_that_fail_without_the_mutant_catch_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    from quorumcache.core.node.store.exact.instances import Instances

    real = Instances.is_silent

    def run(config: Any, seed: int) -> Any:
        mutated = Instances.is_silent is not real
        failed = seed == 2 or (mutated and seed >= 4)
        return SimpleNamespace(violations=[SimpleNamespace(checker="any", text="")] if failed else [])

    monkeypatch.setattr(hunt, "run", run)
    assert hunt_one("votes-while-it-recovers", 10).survived == 4
    assert hunt_one("votes-while-it-recovers", 10, mutated=False).survived == 2
    assert hunt_one("votes-while-it-recovers", 3)[:3] == ("votes-while-it-recovers", 3, "")


def test_mutants_leave_no_trace() -> None:
    """A mutant is removed completely after its run."""
    before = sim.run(SimConfig(operations=60), 3).digest
    for name in MUTANTS:
        with applied(name):
            pass
    assert sim.run(SimConfig(operations=60), 3).digest == before


@pytest.mark.thorough
def test_small_replies_do_not_starve_a_distant_reader_of_siblings() -> None:
    """This mutant changes only listings. In seed 1, it shifts the schedule so that such a reader meets 12 siblings."""
    assert hunt_one("listing-believes-anyone", 40, first=1).checker == "listing"


def calls_of(function: Any) -> list[tuple[int, list[str]]]:
    """Return the shortest and the longest call that `function` takes: a count of positional arguments, and keywords."""
    parameters = inspect.signature(function).parameters.values()
    needed = [each for each in parameters if each.default is each.empty]
    return [
        (
            sum(each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD) for each in chosen),
            [each.name for each in chosen if each.kind is each.KEYWORD_ONLY],
        )
        for chosen in (needed, parameters)
    ]


class FittingPatches(Patches):
    """Notes each function that cannot take the arguments of the function that it replaces."""

    def __init__(self) -> None:
        super().__init__()
        self.misfits: list[str] = []

    def set(self, owner: Any, name: str, value: Any) -> None:
        self._compare(inspect.getattr_static(owner, name), value)
        super().set(owner, name, value)

    def wrap_answer(self, kind: Any, make: Any) -> None:
        super().wrap_answer(kind, lambda answer: self._compare(answer, make(answer)))

    def around(self, owner: Any, name: str) -> Any:
        return partial(self._compare_around, inspect.getattr_static(owner, name))

    def around_answer(self, kind: Any) -> Any:
        return partial(self._compare_around, (ANSWERS | ANSWERS_BY_CLIENT)[kind])

    def _compare_around(self, real: Any, function: Any) -> Any:
        self._compare(real, partial(function, real))
        return function

    def _compare(self, real: Any, mutant: Any) -> Any:
        if inspect.isfunction(real) and (inspect.isfunction(mutant) or isinstance(mutant, partial)):
            for count, keywords in calls_of(real):
                try:
                    inspect.signature(mutant).bind(*[None] * count, **dict.fromkeys(keywords))
                except TypeError as error:
                    self.misfits.append(f"{real.__qualname__}: {error}")
        return mutant


def test_each_mutant_takes_the_arguments_of_the_function_that_it_replaces() -> None:
    """Otherwise a TypeError would count as the catch of its bug."""
    misfits = {}
    for name, mutant in [*MUTANTS.items(), *SEARCHED.items(), *TESTED.items(), *PRODUCT_MUTANTS.items()]:
        with FittingPatches() as patches:
            mutant.patch(patches)
        if patches.misfits:
            misfits[name] = patches.misfits
    assert misfits == {}
