"""The exhaustive search of compare-and-set finds no violation in the core, and finds a bug that was put there."""

from typing import Any

import pytest

from quorumcache.core import messages as m
from quorumcache.core.node.handlers.exact import rules as exact
from sim.protocol.search.copying import fingerprint
from sim.protocol.search.exact_explorer import ExactExplorer
from sim.protocol.search.explorer import Bounds

ONE = Bounds(writers=2, reads=1, deviations=1, restarts=0, evictions=0, releases=0, ticks=4, plans=1, states_max=20_000)


@pytest.mark.parametrize("hasty", [True, False])
def test_a_run_without_deviations_violates_nothing(hasty: bool) -> None:
    """Two writes and a read, one after another, violate nothing under any of the Byzantine node's plans."""
    bounds = Bounds(writers=2, reads=1, deviations=0, restarts=0, evictions=0, releases=0, ticks=4)
    result = ExactExplorer(bounds, hasty=hasty).run()
    assert result.violation is None
    assert result.exhausted == 1
    assert result.depth > 60


@pytest.mark.slow
@pytest.mark.parametrize("hasty", [True, False])
def test_one_deviation_breaks_no_invariant(hasty: bool) -> None:
    """The invariants I0 to I5 of §17 hold in every run with one late message or one overlap of operations."""
    result = ExactExplorer(ONE, hasty=hasty).run()
    assert result.violation is None
    assert result.exhausted == 2
    assert result.states > 5000


@pytest.mark.thorough
def test_votes_that_ignore_the_current_entry_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """§17, vote rule 1: without the check of `after`, two headers replace the same entry."""
    refused = exact._refused

    def past(*arguments: Any) -> m.BallotReply | None:
        reply = refused(*arguments)
        return None if reply is not None and reply.code == m.STALE else reply

    monkeypatch.setattr(exact, "_refused", past)
    result = ExactExplorer(ONE).run()
    assert result.violation is not None
    assert "neither replaces the other" in result.violation.text


def test_states_that_differ_by_a_ballot_alone_are_told_apart() -> None:
    """Two states count as different if only the ballot of a vote or lock differs."""
    one, other = (
        m.Vote(1, bytes(32), bytes(16), b"header", b"salted", bytes(64), bytes([ballot]) * 48, b"", ())
        for ballot in (1, 2)
    )
    assert fingerprint(one) != fingerprint(other)
    locks = [m.Locked(b"header", b"salted", bytes(64), bytes([ballot]) * 48, ()) for ballot in (1, 2)]
    assert fingerprint(locks[0]) != fingerprint(locks[1])
