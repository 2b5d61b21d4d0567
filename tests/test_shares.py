"""Each test is in some share, and only a share excuses an outdated seed."""

from collections import Counter
from types import SimpleNamespace

import pytest

from tests.support.shares import share_of


def cases(name, count, *marks):
    return [SimpleNamespace(nodeid=f"{name}[{n}]", get_closest_marker=marks.__contains__) for n in range(count)]


def test_long_tests_are_in_one_share_and_each_rule_is_in_all() -> None:
    hunts, rule = cases("tests/sim/a::hunt", 30, "thorough"), cases("tests/b::rule", 2, "thorough")
    always = cases("tests/sim/a::quick", 2)
    hunts += cases("tests/b::search", 1, "thorough", "one_share")
    shares = [share_of(hunts + rule + always, number, 12) for number in range(1, 13)]
    counts = Counter(item.nodeid for share in shares for item in share)
    assert {counts[item.nodeid] for item in hunts} == {1}
    assert {counts[item.nodeid] for item in always} == {12}
    assert all(counts[item.nodeid] for item in rule)
    assert all(rule[0] in share or rule[1] in share for share in shares)


@pytest.mark.parametrize(("share", "ending"), [(None, AssertionError), ((1, 12), pytest.skip.Exception)])
def test_a_surviving_mutant_fails_only_the_full_search(request, monkeypatch, share, ending) -> None:
    monkeypatch.setattr(request.config.option, "share", share)
    with pytest.raises((AssertionError, pytest.skip.Exception)) as raised:
        request.getfixturevalue("assert_found")(lambda only_listed: "a mutant")
    assert raised.type is ending
