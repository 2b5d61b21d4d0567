"""The open requests of a recovering node (§7 and §14)."""

from quorumcache.core.node.upkeep.peer_requests import PeerRequests
from quorumcache.core.round_trips import RESEND_US_MIN
from tests.support.cluster import configuration_of


def test_an_answer_counts_once_and_only_from_the_peer_that_was_asked() -> None:
    requests = PeerRequests(7, configuration_of())
    first, second = requests.begin(3, 1, 0), requests.begin(4, 2, 0)
    assert requests.end(first, 2, 1) == -1
    assert requests.end(first, -1, 1) == -1, "a node outside of the configuration must not count"
    assert requests.end(first + 100, -1, 1) == -1
    assert requests.end(first, 1, 1) == 3
    assert requests.end(first, 1, 1) == -1
    requests.drop([second])
    assert requests.end(second, 2, 1) == -1


def test_requests_are_resent_after_a_longer_wait_if_peers_are_slow() -> None:
    requests = PeerRequests(0, configuration_of())
    assert requests.late(0) == []
    asked = requests.begin(3, 1, 0)
    assert requests.late(RESEND_US_MIN - 1) == []
    assert requests.late(RESEND_US_MIN) == [(asked, 3, 1)]
    for _ in range(50):
        requests.end(requests.begin(5, 2, 0), 2, 600_000)
    at_us = requests.resend_at_us
    requests.late(at_us)
    assert requests.resend_at_us - at_us >= 600_000
