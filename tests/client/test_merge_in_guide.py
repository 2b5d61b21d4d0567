"""The merge rule that the guide shows is safe to copy."""

import re
from pathlib import Path


def test_two_clients_that_merge_at_once_duplicate_nothing() -> None:
    guide = (Path(__file__).parents[2] / "docs/python/counters.md").read_text("utf-8")
    merge = eval(re.findall(r"\.resolve\((lambda .*)\)  #", guide)[0])
    first, second = merge([["tea"], ["milk"]]), merge([["milk"], ["tea"]])
    assert merge([first, second]) == first == second == ["milk", "tea"]
