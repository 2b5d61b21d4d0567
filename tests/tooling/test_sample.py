"""CI runs the same sample of the thorough tests for each commit."""

from types import SimpleNamespace

from tests.support.sample import sample_of


def cases(name, count, *marks, **params):
    callspec = SimpleNamespace(params=params)
    return [
        SimpleNamespace(nodeid=f"{name}[{number}]", get_closest_marker=marks.__contains__, callspec=callspec)
        for number in range(count)
    ]


def test_the_sample_has_all_ordinary_cases_and_all_drivers() -> None:
    items = cases("tests/sim/a::quick", 30) + cases("tests/b::rule", 30, "thorough", _driver="agent")
    assert sample_of(items) == items


def test_the_sample_has_a_case_of_each_rule() -> None:
    items = [case for number in range(30) for case in cases(f"tests/b::rule_{number}", 1, "thorough")]
    assert sample_of(items) == items


def test_the_sample_has_no_nightly_test() -> None:
    assert sample_of(cases("tests/b::search", 30, "thorough", "nightly")) == []


def test_a_new_case_moves_no_other_one_into_the_sample() -> None:
    new, *old = cases("tests/sim/a::seeds", 241, "thorough")
    assert 10 <= len(sample_of(old)) <= 30
    assert [case for case in sample_of([new, *old]) if case is not new] == sample_of(old)
