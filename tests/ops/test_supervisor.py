"""The supervisor replaces only dead or convicted nodes, one at a time, and within its plan."""

from dataclasses import replace

import pytest

from quorumcache.core.config import Configuration
from quorumcache.core.config.spares import Spare, SparePlan
from quorumcache.ops.health import Kind, Problem, judge
from quorumcache.ops.supervisor import Decision, decide
from tests.support.cluster import configuration_of, key_of

SPARES = tuple(Spare(key_of(f"spare {i}").public, f"127.0.0.1:{8000 + i}") for i in range(2))
PLAN = SparePlan(configuration_of(), SPARES, ("n0", "n1", "n2"), 60, b"")


def decision(
    problems: dict[str, Kind],
    down_s: float = 60,
    plan: SparePlan = PLAN,
    at: Configuration | None = None,
    chosen: str = "",
) -> Decision:
    at = at or plan.first
    health = judge(at, [], [Problem(name, kind, "") for name, kind in problems.items()])
    return decide(plan, at, health, dict.fromkeys(problems, down_s), chosen)


def test_a_dead_node_is_replaced_after_a_delay_and_a_convicted_one_at_once() -> None:
    assert decision({"n1": "down"}, 59).replace == ""
    assert decision({"n1": "down"}, 60).replace == "n1"
    assert decision({"n1": "convicted"}, 0).replace == "n1"


@pytest.mark.parametrize("kind", ["lies", "clock", "disk", "lagging", "recovering"])
def test_other_problems_are_left_to_people(kind: Kind) -> None:
    assert decision({"n1": kind}).replace == ""


@pytest.mark.parametrize(
    ("problems", "why"),
    [
        ({"n3": "down"}, "does not allow"),
        ({"n1": "down", "n2": "down"}, "more than f"),
        ({"n1": "convicted", "n2": "recovering"}, "n2 has to finish"),
    ],
)
def test_a_blocked_supervisor_says_why(problems: dict[str, Kind], why: str) -> None:
    found = decision(problems)
    assert (found.replace, found.is_blocked) == ("", True)
    assert why in found.text


def test_the_second_replacement_waits_until_the_first_spare_has_recovered() -> None:
    plan = replace(PLAN, first=configuration_of(2))
    assert decision({"n0": "down", "n1": "down"}, plan=plan).replace == "n0"
    second = plan.successors[plan.first]["n0"]
    spare = second.nodes[0].name
    assert decision({"n1": "convicted", spare: "down"}, 0, plan, second).replace == ""
    assert decision({"n1": "down", spare: "recovering"}, 60, plan, second).replace == ""
    assert decision({"n1": "down", spare: "down"}, 60, plan, second).replace == spare
    assert decision({"n1": "down"}, 60, plan, second).replace == "n1"
    assert "no spare" in decision({}, 0, plan, plan.successors[second]["n1"]).text


def test_an_interrupted_replacement_is_finished_before_any_other() -> None:
    plan = replace(PLAN, first=configuration_of(2))
    assert decision({"n0": "down", "n1": "down"}, plan=plan, chosen="n1").replace == "n1"
    found = decision({"n0": "down"}, plan=plan, chosen="n1")
    assert (found.replace, found.is_blocked) == ("", True)
