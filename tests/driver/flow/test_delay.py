"""The delay at the nodes is the time that a quorum lets a request queue. Distance, liars and outages do not count."""

import pytest

from quorumcache.core.messages import HELD_IDS, Read
from quorumcache.driver.flow.delay import DRIFT_S, TIMED_S_MAX, Delay


def connected(*distances_s: float) -> Delay:
    delay = Delay(f=1)
    for node, distance_s in enumerate(distances_s or [0.0] * 8):
        delay.connected(node, distance_s, 0.0)
    return delay


def measure(delay: Delay, *answers_s: float, first: int = 0, at_s: float = 0.0, request_id: int = 1) -> float:
    """Ask the nodes from `first` on, let them answer after these times, and return the delay."""
    delay.sent([((first + i,), Read(request_id, b"", [])) for i in range(len(answers_s))], 1, at_s)
    for node, answer_s in sorted(enumerate(answers_s, first), key=lambda pair: pair[1]):
        delay.heard(node, request_id, at_s + answer_s)
        delay.heard(node, request_id, at_s + answer_s)  # A repeated answer counts once.
    return delay.seconds


@pytest.mark.parametrize("asked", [3, 4])
def test_one_node_can_neither_cause_nor_hide_a_delay(asked: int) -> None:
    assert measure(connected(), 4.0, *[0.01] * (asked - 1)) == 0.01
    assert measure(connected(), 0.0, *[0.5] * (asked - 1)) == 0.5


def test_distance_is_no_delay() -> None:
    assert measure(connected(0.01, 0.1, 0.2, 0.3), 0.01, 0.1, 0.25, 0.3) == 0
    assert measure(connected(0.01, 0.1, 0.2, 0.3), 0.51, 0.6, 0.7, 0.8) == pytest.approx(0.45)


def test_a_near_liar_cannot_turn_the_distance_of_the_farthest_node_into_delay() -> None:
    assert measure(connected(0.0, 0.001, 0.001, 0.25), 0.24, 0.001, 0.001, 0.25) == 0


def test_one_far_node_does_not_hide_the_delay_of_the_others() -> None:
    assert measure(connected(0.0, 0.0, 0.0, 0.3), 0.3, 0.3, 0.3, 0.6) == 0.3


def test_a_longer_route_becomes_distance() -> None:
    delay = connected()
    assert measure(delay, *[0.1] * 4) == 0.1
    for second in range(round(0.1 / DRIFT_S)):
        delay.tick(second)
    assert measure(delay, *[0.1] * 4, at_s=100) == 0


def test_an_idle_group_does_not_hide_a_busy_one() -> None:
    delay = connected()
    measure(delay, *[1.0] * 4)
    assert measure(delay, *[0.0] * 4, first=4, at_s=1.5) == 1.0
    assert measure(delay, *[0.0] * 4, at_s=1.5) == 0


def test_held_requests_and_outages_are_not_measured() -> None:
    delay = connected()
    assert measure(delay, *[9.0] * 4, request_id=HELD_IDS + 1) == 0
    delay.connected(2, 0.0, 8.0)
    assert measure(delay, 0.0, 0.0, 8.0, 9.0) == 0


def test_unanswered_requests_are_forgotten() -> None:
    delay = connected()
    delay.sent([((0, 1, 2, 3), Read(1, b"", []))], 1, 0.0)
    assert delay.is_measuring
    delay.tick(TIMED_S_MAX)
    assert not delay.is_measuring


def test_a_request_that_goes_to_one_node_three_times_goes_to_no_quorum() -> None:
    delay = Delay(1)
    delay.sent([((2,), Read(7, bytes(32), []))] * 3, 1, 0.0)
    assert not delay.heard(2, 7, 0.1)
