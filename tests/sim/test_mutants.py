"""Seeds catch the mutants. A seed counts only if it passes without the mutant."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

import sim
from sim.protocol.mutants import MUTANTS, applied, hunt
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
