"""Seeds with default settings test the shipped set-up, and reach its rare paths."""

from itertools import combinations

from sim.base.small_limits import HINTS_SEED_MIN
from sim.protocol import scenarios
from sim.protocol.engine.features import features_of
from sim.protocol.engine.plan import plan_of
from sim.protocol.settings import FEATURES, SimConfig
from tests.sim import ways


def test_only_the_scenario_of_a_script_lacks_anti_entropy() -> None:
    for config in (SimConfig(), SimConfig(features=()), scenarios.load("dramas")):
        assert all("repair" in plan_of(config, seed).features for seed in range(20))
    assert "repair" not in plan_of(scenarios.load("two_reports"), 0).features


def test_the_first_seeds_draw_every_feature_but_hints() -> None:
    assert {name for seed in range(40) for name in plan_of(SimConfig(), seed).features} == set(FEATURES) - {"hints"}
    assert any("hints" in features_of(SimConfig(), HINTS_SEED_MIN + seed, None) for seed in range(10))


def test_seeds_mix_all_kinds_of_keys_with_each_other_and_with_epochs() -> None:
    drawn = [set(features_of(SimConfig(), seed, None)) for seed in range(100)]
    for pair in combinations(("wear", "transactions", "primary", "copies", "epochs"), 2):
        assert any(features.issuperset(pair) for features in drawn), pair


def test_no_script_is_drawn_against_a_setting() -> None:
    assert any(plan_of(SimConfig(), seed).script for seed in range(20))
    for config in (SimConfig(faults=0), SimConfig(operations=30), SimConfig(nodes=5)):
        assert not any(plan_of(config, seed).script for seed in range(20))


def test_the_source_code_shows_the_ways() -> None:
    found = set(ways.all_ways().values())
    assert found > {"handlers.commit.commit", "handlers.fields.checkpoints.stored", *ways.OUT_OF_REACH}
    for module in ("adoption", "exact.disputes", "exact.entries_beside_locks", "leftovers", "missed_keys", "recovery"):
        assert any(way.startswith(f"upkeep.{module}.") for way in found), module
