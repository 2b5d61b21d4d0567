"""The model of compare-and-set keeps the invariants of §17, and breaks them if any rule is left out."""

from dataclasses import replace

import pytest

from sim.protocol.search.exact_model import EXPLORED, MODEL_MUTANTS, WALKED, explore, walk


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["two headers and a successor, two ballots, no time", "one restart"])
def test_all_states_keep_the_invariants(name: str) -> None:
    found = explore(EXPLORED[name])
    assert found.complete
    assert found.fault == ""


@pytest.mark.parametrize("name", WALKED)
def test_random_walks_keep_the_invariants(name: str) -> None:
    assert walk(WALKED[name], 200).fault == ""


@pytest.mark.thorough
@pytest.mark.parametrize("name", MODEL_MUTANTS)
def test_each_rule_is_needed(name: str) -> None:
    found = explore(replace(MODEL_MUTANTS[name], without=frozenset([name])), 200_000)
    assert found.fault
    assert found.trace
