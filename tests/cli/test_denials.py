"""A node's log says how many requests it has denied since the last message, and which writer most of them concern."""

import pytest

from quorumcache.cli.node import more_denied


@pytest.mark.parametrize(
    ("before", "now", "told"),
    [
        ({}, {}, (0, "")),
        ({"a: write": 9}, {"a: write": 9}, (0, "a: write")),
        ({"a: write": 9}, {"a: write": 10, "b: limit": 3}, (4, "b: limit")),
        ({"a: write": 9}, {"a: write": 2}, (2, "a: write")),  # counts start again in a new epoch
        ({"a: write": 9}, {}, (0, "")),
    ],
)
def test_more_denied_counts_new_denials_and_names_the_main_cause(
    before: dict[str, int], now: dict[str, int], told: tuple[int, str]
) -> None:
    """`more_denied` returns the number of further denials and their most frequent cause."""
    assert more_denied(before, now) == told
