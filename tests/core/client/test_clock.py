"""§4, write rule 1: Cluster time is the median of the clocks that q nodes reported, even if f of them lie."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumcache.core.client.clock import ClusterClock

S = 1_000_000


@given(st.data(), st.integers(0, 3))
def test_f_liars_cannot_move_cluster_time_out_of_the_range_of_the_correct(data: st.DataObject, f: int) -> None:
    heard = data.draw(st.integers(2 * f + 1, 3 * f + 1))
    honest = data.draw(st.lists(st.integers(-S, S), min_size=heard - f, max_size=heard - f))
    lies = data.draw(st.lists(st.sampled_from([0, 1 << 62]) | st.integers(0, 1 << 62), min_size=f, max_size=f))
    now_us = 10**9
    clocks = data.draw(st.permutations([now_us + 10**12 + h for h in honest] + lies))
    clock = ClusterClock(2 * f + 1, 0)
    for node, clock_us in enumerate(clocks):
        clock.report(node, clock_us, now_us)
    assert clock.is_known
    assert min(honest) <= clock.offset_us - 10**12 <= max(honest)


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 1 << 62), st.integers(0, 1000)), max_size=50))
def test_cluster_time_never_runs_backwards_and_stamps_never_repeat(reports: list[tuple[int, int, int]]) -> None:
    clock = ClusterClock(3, 5)
    now_us, before_us = 10**9, 0
    for node, clock_us, passed_us in reports:
        now_us += passed_us
        clock.report(node, clock_us, now_us)
        assert clock.time_us(now_us) >= before_us
        before_us = clock.next_us(now_us)
        assert clock.next_us(now_us) > before_us
        before_us += 1


def test_the_first_guess_of_cluster_time_is_used_until_q_nodes_have_reported() -> None:
    clock = ClusterClock(3, 7)
    clock.report(0, 100, 0)
    clock.report(1, 100, 0)
    clock.report(1, 100_000, 0)
    assert not clock.is_known
    assert clock.time_us(0) == 7
    clock.report(2, 200, 0)
    assert clock.time_us(0) == 200


@pytest.mark.parametrize(("guess_us", "restarts"), [(S, False), (3 * S + 100, False), (3 * S + 101, True)])
def test_a_wrong_guess_far_ahead_is_given_up(guess_us: int, restarts: bool) -> None:
    clock = ClusterClock(1, guess_us)
    clock.time_us(0)
    clock.report(0, 100, 0)
    assert clock.restart(0, 3 * S) == restarts
    assert clock.time_us(0) == (100 if restarts else guess_us)


def test_replies_that_waited_during_a_pause_do_not_hold_cluster_time_back() -> None:
    clock = ClusterClock(1, 0, late_us=S)
    clock.report(0, 100 * S, 0, 1, 1)
    for request_id in (2, 3):  # Both were answered at once, but the client slept for a minute.
        clock.report(0, 100 * S, 60 * S, request_id, 3)
    assert clock.time_us(60 * S) == 160 * S
    clock.report(0, 160 * S, 120 * S, 4, 4)  # And again.
    assert clock.time_us(120 * S) == 220 * S


def test_a_late_first_reply_of_a_new_epoch_does_not_hold_cluster_time_back() -> None:
    first, second, third = (ClusterClock(1, 0, late_us=S) for _ in range(3))
    first.report(0, 100 * S, 0, 1, 1)
    second.inherit(first)
    third.inherit(second)
    third.report(0, 100 * S, 60 * S, 2, 2)
    assert third.time_us(60 * S) == 160 * S


def test_the_second_answer_proves_that_a_clock_was_set_back() -> None:
    clock = ClusterClock(1, 0, late_us=S)
    clock.report(0, 100 * S, 0, 1, 1)
    clock.report(0, 50 * S, 10 * S, 2, 2)
    clock.report(0, 50 * S + 500, 10 * S + 1000, 3, 3)
    assert clock.offset_us == 40 * S + 500
