"""The last writes of a run get five tries in the state by which they are judged."""

import pytest

from sim.protocol.checkers import blocked


@pytest.mark.parametrize(
    ("blocked_tries", "expected"), [((), 5), (range(99), 5), (range(5), 10), (range(1, 3), 7), (range(2, 99), 7)]
)
def test_tries_during_an_excused_block_have_their_own_count(
    blocked_tries: range, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = 0
    monkeypatch.setattr(blocked, "excuse_if_blocked", lambda _, slot: "why" * (slot == b"b" and count in blocked_tries))
    for _ in blocked.last_tries(None, [b"a", b"b"]):
        count += 1
    assert count == expected
