"""The checkers of an ordinary day tell kept promises from broken ones, and seeds draw programs of all shapes."""

import asyncio
import random
from dataclasses import replace

import pytest

from quorumcache import LockLost, OutcomeUnknown, Unavailable
from sim.product.day.actions import ACTIONS
from sim.product.day.loops import Cancellation
from sim.product.day.promises import Call, Write, delays, failures, false_doubts, wrong_lives, wrong_sum
from sim.product.plan import ACTIVITIES, plan_of
from sim.product.workloads.recipes import excess

TRIP_S = 0.1


def call(began_s=0, ended_s=1, client="a", key="k", **more) -> Call:
    return Call("incr", client, key, began_s, trips=5, takes_turns=True, ended_s=ended_s, **more)


def is_late(judged: Call, others: list[Call]) -> bool:
    return any(text.startswith(str(judged)) for text in delays([judged, *others], TRIP_S, 100))


def test_only_the_end_of_its_own_time_limit_lets_a_call_fail() -> None:
    assert not any(failures([call(), call(error=Unavailable(), limit_s=1), call(error=asyncio.CancelledError())]))
    assert any(failures([call(error=Unavailable())]))
    assert any(failures([call(error=Unavailable(), limit_s=2)]))
    assert any(failures([call(error=LockLost(), limit_s=1)]))


def test_a_write_brings_its_whole_time_to_live_or_keeps_the_expiry() -> None:
    first, lives_s = Write("a", "k", at_s=0, expires_s=2), {"k": (1.5, 2)}
    assert not any(wrong_lives([first, replace(first, at_s=1)], lives_s))
    assert any(wrong_lives([replace(first, at_s=1)], lives_s))
    assert any(wrong_lives([replace(first, expires_s=3)], lives_s))


def test_only_earlier_calls_for_the_same_key_may_delay_a_call() -> None:
    slow = call(1, 5)
    assert not is_late(slow, [call(0, 4, "b", work_s=3)])
    assert is_late(slow, [call(4, 5, "b", work_s=3)])
    assert is_late(slow, [call(0, 4, key="other", work_s=4, places=100) for _ in range(30)])
    assert is_late(replace(slow, ended_s=float("inf")), [])


def test_an_unknown_outcome_needs_a_write_that_may_still_count() -> None:
    doubt, sent = call(0, 5, error=OutcomeUnknown()), Write("a", "k", at_s=0.1)
    assert not any(false_doubts([doubt], [sent], TRIP_S))
    for other in (replace(sent, is_secret=True), replace(sent, client="b"), replace(sent, at_s=9)):
        assert any(false_doubts([doubt], [other], TRIP_S))


def test_a_sum_has_each_successful_call_and_no_refused_one() -> None:
    calls = [call(), call(error=OutcomeUnknown()), call(error=Unavailable())]
    assert [total for total in range(4) if not any(wrong_sum(calls, total))] == [1, 2]


def test_a_limiter_may_pass_twice_its_limit_around_the_end_of_a_window() -> None:
    assert not excess([(0, 0.1), *[(50, 50.5)] * 4], limit=2, window_s=1)
    assert excess([(0, 0.1), *[(50, 50.5)] * 5], limit=2, window_s=1)


@pytest.mark.parametrize(("repeats", "expected"), [(False, {"", "0", "1", "2"}), (True, {"", "012", "12", "2"})])
async def test_a_cancellation_hits_any_wait_and_a_scope_hits_all_later_ones(repeats: bool, expected: set[str]) -> None:
    async def cancelled_waits() -> str:
        hit = ""
        for wait in "012":
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError:
                hit += wait
        return hit

    cancellations = [Cancellation(random.Random(seed), 0, repeats=repeats) for seed in range(40)]
    assert {await each.around(cancelled_waits()) for each in cancellations} == expected


def test_seeds_reach_the_extremes_of_programs_but_not_all_at_once() -> None:
    plans = list(map(plan_of, range(200)))
    extremes = {"client_count": {1, 64}, "task_count": {1, 300}, "round_trip_ms": {0.2, 700}, "work_s": {0, 3}}
    for name, values in extremes.items():
        assert values <= {getattr(plan, name) for plan in plans}
    assert max(plan.client_count * plan.task_count for plan in plans) <= 320
    assert {plan.activity for plan in plans} == {"mixed", *(each.activity for each in ACTIONS)} == set(ACTIVITIES)
