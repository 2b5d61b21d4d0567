"""A later generation needs a deletion, an expiry or a loss that the run knows of."""

from typing import Any

import pytest

from quorumcache.core.model import PUT, encode_header, stamp_of
from quorumcache.core.types.base import field_slot
from sim.base.record import FAILED, OK, UNKNOWN
from sim.protocol.checkers.field_ends import EndedGenerations
from tests.sim.sim_views import ALICE, SLOT, View, judge

FIRST, SECOND = (stamp_of(time_us, ALICE, 1) for time_us in (5, 50))


def lost_add(*, excuse: str = "", expires_at_us: int = 0) -> Any:
    view: Any = View()
    view.authentic = {encode_header(SLOT, FIRST, PUT, bytes(32), 0, expires_at_us): []}
    view.excuse_for_loss = lambda slot, time_us: excuse
    keyed = {"base": SLOT, "type": "counter"}
    view.op("write", 20, 30, slot=field_slot(SLOT, b"share"), generation=FIRST, **keyed)
    view.op("read", 60, 70, generation=SECOND, **keyed)
    return view


@pytest.mark.parametrize(
    ("start", "end", "outcome", "is_cause"),
    [(40, 45, OK, True), (10, 25, OK, True), (0, 10, UNKNOWN, True), (0, 10, OK, False), (40, 45, FAILED, False)],
)
def test_only_a_deletion_that_may_follow_the_write_is_a_cause(
    start: int, end: int, outcome: str, is_cause: bool
) -> None:
    view = lost_add()
    view.op("delete", start, end, outcome=outcome, base=SLOT, type="counter")
    assert bool(judge(EndedGenerations, view)) != is_cause


def test_an_expiry_that_has_come_and_a_loss_are_causes() -> None:
    assert not judge(EndedGenerations, lost_add(expires_at_us=40))
    assert not judge(EndedGenerations, lost_add(excuse="evicted"))
    for view in (lost_add(), lost_add(expires_at_us=10**12)):
        assert "nothing ended that of operation 0" in judge(EndedGenerations, view)[0]
