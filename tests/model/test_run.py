"""The runner of the Spin models accepts only a complete search, and tries each switch of each model."""

import re

import pytest

from tests.model import run

COMPLETE = "Full statespace search for:\nState-vector 52 byte, depth reached 60, errors: 0\n"


def test_a_complete_search_without_errors_passes() -> None:
    assert run.verdict(COMPLETE) == run.PASSES


@pytest.mark.parametrize(
    "output",
    [
        "",
        "error: max search depth too small\n" + COMPLETE,
        "pan: reached -DMEMLIM bound\n" + COMPLETE,
        "Warning: Search not completed\n" + COMPLETE,
        COMPLETE.replace("errors: 0", "errors: 1"),
    ],
)
def test_an_incomplete_search_does_not_pass(output: str) -> None:
    assert run.verdict(output).startswith("incomplete")


def test_a_violation_names_its_property() -> None:
    assert run.verdict("pan:1: assertion violated whole (at depth 29)\nWarning: Search not completed\n") == "whole"


@pytest.mark.parametrize("model", ["ballots", "repair", "pages", "expiry"])
def test_each_rule_with_a_switch_has_a_check(model: str) -> None:
    in_model = set(re.findall(r"\bNO_[A-Z0-9_]+", (run.HERE / f"{model}.pml").read_text()))
    switches = {switch for check in run.CHECKS if check.model == model for switch in check.switches.split()}
    assert in_model == {switch for switch in switches if switch.startswith("NO_")}
