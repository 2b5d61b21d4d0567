"""Compares the tally with a simple version that keeps one state for each node and tries all further answers."""

import itertools
import random

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.operation import NEVER_US
from quorumcache.core.client.tally import LOST, PENDING, WON, Tally, Unreachable

GRACE_US = 7
REJECTS = {
    "sealed": m.Reject(1, 0, m.SEALED, ""),
    "overloaded": m.Reject(1, 0, m.OVERLOADED, ""),
    "unreachable": Unreachable(1, 0, 0, ""),
    "forbidden": m.Reject(1, 0, m.NOT_ALLOWED, ""),
}
ANSWERS = ("yes", "no")
EVENTS = (*ANSWERS * 4, *REJECTS, "refused", "liar", "silent", "restart")


class Twin:
    def __init__(self, members: tuple[int, ...], needed: int) -> None:
        self.states = dict.fromkeys(members, "silent")
        self.needed = needed
        self.since_us: int | None = None

    def nodes(self, *states: str) -> tuple[int, ...]:
        return tuple(node for node, state in self.states.items() if state in states)

    def take(self, node: int, event: str, now_us: int) -> None:
        state = self.states[node]
        is_ignored = state == "liar" or (state in ANSWERS and event in (*REJECTS, "refused"))
        if event != "restart" and not is_ignored:
            self.states[node] = event
        if len(self.nodes(*ANSWERS)) < self.needed:
            self.since_us = None
        elif self.since_us is None or event == "restart":
            self.since_us = now_us

    def result(self, counted: tuple[str, ...], undecided: tuple[str, ...]) -> str:
        futures = itertools.product((0, 1), repeat=len(self.nodes(*undecided)))
        votes = len(self.nodes(*counted))
        wins = [votes + sum(future) >= self.needed for future in futures]
        return WON if all(wins) else PENDING if any(wins) else LOST


@pytest.mark.parametrize(("count", "needed"), [(1, 1), (4, 1), (4, 2), (4, 3), (7, 5)])
def test_the_tally_agrees_with_a_simple_model(count: int, needed: int) -> None:
    results = set()
    for seed in range(100):
        draw = random.Random(seed)
        members = tuple(draw.sample(range(20), count))
        tally, twin = Tally[str](members, needed, GRACE_US), Twin(members, needed)
        for now_us in range(30):
            node, event = draw.choice(members), draw.choice(EVENTS)
            twin.take(node, event, now_us)
            if event in ANSWERS:
                assert tally.answer(node, event, now_us) == (twin.since_us == now_us), seed
            elif event in REJECTS:
                tally.reject(node, REJECTS[event])
            elif event == "restart":
                tally.restart_grace(now_us)
            else:
                {"refused": tally.refuse, "liar": tally.exclude, "silent": tally.withdraw}[event](node)
            assert tally.answers == {n: twin.states[n] for n in twin.nodes(*ANSWERS)}, seed
            assert tally.result() == twin.result(ANSWERS, ("silent", "sealed")), seed
            assert tally.result_for(len(twin.nodes("yes"))) == twin.result(("yes",), ("silent",)), seed
            assert tally.silent_count() == len(twin.nodes("silent")), seed
            assert tally.to_ask_again() == twin.nodes("silent", "sealed", "overloaded", "unreachable", "refused"), seed
            assert tally.grace_end_us == (NEVER_US if twin.since_us is None else twin.since_us) + GRACE_US, seed
            results.add(tally.result())
    assert results == {WON, PENDING, LOST}
