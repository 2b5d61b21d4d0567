"""Each shape bears its drills, and then comes to rest."""

from collections import Counter

import pytest

from sim.product.plan import SHAPES, plan_of
from sim.product.runner import run_seed

CALM = {"duels_count": 1, "admin_command": "nothing", "node_fault": "correct", "node_fault_s": 0, "long_chance": 0}
PLAIN = {"shape": "four", "mode": "quorum", "ack": 1, "ballast_kib": 0, "link_mbit": 0, "focus": "plain"}
PLAIN |= {"lasting_fault": "none"}
#: In this seed, the full node has keys below its floor that it could fetch again.
SEEDS = {"full-primary": 1}
CASES = {
    "full-primary": {"drill": "absence", "mode": "primary", "ballast_kib": 2048},
    "missed-deletions": {"drill": "absence", "mode": "primary", "ack": 2},
    "dead-peer": {"drill": "absence", "mode": "primary"},
    "zone-down": {"drill": "zone", "shape": "teams"},
    "hung-team": {"drill": "group", "shape": "teams"},
    "hung-single-node": {"drill": "group", "shape": "single"},
    "removal": {"drill": "removal", "shape": "five"},
    "rewritten-keys": {"drill": "rewrite"},
    "old-file": {"drill": "file"},
    "orphaned-lock": {"drill": "orphan"},
    "slow-recovery": {"drill": "refill", "link_mbit": 10},
    "full-node-on-slow-link": {"drill": "group", "shape": "single", "ballast_kib": 2048, "link_mbit": 10},
}


@pytest.mark.parametrize("case", CASES)
def test_a_cluster_bears_its_drill_and_rests(case: str) -> None:
    result = run_seed(SEEDS.get(case, 0), "whole", **CALM | PLAIN | CASES[case])
    assert not result.violations, result.replay
    assert result.verdicts >= {"drill", "rest"}


@pytest.mark.parametrize("fault", ["dead", "lying"])
def test_a_node_catches_up_and_rests_beside_a_lasting_fault(fault: str) -> None:
    result = run_seed(0, "whole", **CALM | PLAIN | {"drill": "none", "lasting_fault": fault})
    assert not result.violations, result.replay
    assert result.verdicts >= {"catch-up", "rest"}


def test_seeds_choose_each_shape_and_half_have_four_nodes() -> None:
    counts = Counter(plan_of(seed).shape for seed in range(400))
    assert counts.keys() == SHAPES.keys()
    assert 170 < counts["four"] < 230
