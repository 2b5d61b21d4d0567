"""All kinds of failed nodes count together against f, and no single node can blame another."""

import base64
from dataclasses import replace
from typing import Any

import pytest

from quorumcache.core.config import Configuration
from quorumcache.core.testimony import sign_testimony
from quorumcache.files.founding import found_cluster
from quorumcache.ops.health import Problem, judge, unconfirmed_writes
from quorumcache.ops.survey import NodeReport
from tests.support.cluster import START_US, configuration_of, key_of
from tests.support.testimonies import claim, signed_claim

FOUR = found_cluster().configuration


def _healthy(configuration: Configuration = FOUR, **status: Any) -> list[NodeReport]:
    return [NodeReport(node, {"configuration": configuration.digest.hex(), **status}) for node in configuration.nodes]


def test_different_problems_add_up_and_each_node_counts_once() -> None:
    seven = found_cluster(f=2).configuration
    reports = _healthy(seven)
    assert judge(seven, reports).failures_left == 2
    reports[0] = NodeReport(seven.nodes[0], None, "Connection refused")
    reports[1] = replace(_healthy(seven, shards_recovering=3)[1], clock_offset_us=600_000_000)
    health = judge(seven, reports)
    assert [(x.node, x.kind) for x in health.problems] == [("n0", "down"), ("n1", "clock"), ("n1", "recovering")]
    assert (health.failures_left, health.works) == (0, True)
    assert not judge(seven, reports, [Problem("n2", "convicted", "")]).works


def test_failures_in_different_groups_do_not_add_up() -> None:
    eight = found_cluster(nodes=8, zones=4).configuration
    one_zone = [Problem(node.name, "down", "") for node in eight.nodes if node.zone == eight.nodes[0].zone]
    assert len(one_zone) == 2
    assert judge(eight, _healthy(eight), one_zone).failures_left == 0


@pytest.mark.parametrize(
    ("offsets_s", "round_trip_s", "wrong"),
    [
        ((0, 0, 600, 0), 0, ["n2"]),
        ((600, 600, 600, 600), 0, []),  # The operator's own clock is wrong.
        ((600, 0, 600, 600), 0, ["n1"]),
        ((600, 600, 0, 0), 0, ["n0", "n1"]),
        ((-0.4, 0, 0, 0.9), 0, ["n3"]),  # Each clock is near the median, but two are too far from each other.
        ((0, 0, 0, 1), 0, []),
        ((0, 0, 0, 1.5), 1, []),
    ],
)
def test_clocks_are_compared_with_each_other(offsets_s: tuple[float, ...], round_trip_s: int, wrong: list[str]) -> None:
    reports = [
        replace(report, clock_offset_us=round(offset_s * 1e6), round_trip_us=round_trip_s * 1_000_000)
        for report, offset_s in zip(_healthy(), offsets_s, strict=True)
    ]
    assert [problem.node for problem in judge(FOUR, reports).problems] == wrong


def test_a_node_lags_only_if_more_than_f_peers_say_so() -> None:
    waiting = _healthy(forward_lag={"n3": {"entries": 12, "oldest_s": 3.5}})
    assert not judge(FOUR, waiting[:1] + _healthy()[1:]).problems
    assert [(x.node, x.kind) for x in judge(FOUR, waiting[:2] + _healthy()[2:]).problems] == [("n3", "lagging")]


@pytest.mark.parametrize(
    ("lag", "count"),
    [
        ({"n2": {"entries": 12, "oldest_s": 3.5}, "n3": {"entries": 40, "oldest_s": 0.2}}, 12),
        ({}, 0),
        ("nonsense", 0),
        ({"n2": {"entries": "many", "oldest_s": 9}, "n3": 7, "n1": None}, 0),
        ({"n2": {"entries": 1 << 80, "oldest_s": 9}}, 0),
    ],
)
def test_short_lags_and_invalid_reports_of_lag_are_ignored(lag: object, count: int) -> None:
    assert sum(unconfirmed_writes(_healthy(forward_lag=lag)[0]).values()) == count


@pytest.mark.parametrize(("figure", "left", "kind"), [("unanswered", 0, "mute"), ("answer_s", 1, "slow")])
def test_a_node_that_answers_no_reads_counts_as_failed_and_a_slow_one_does_not(
    figure: str, left: int, kind: str
) -> None:
    checked = _healthy(peer_checks={"n3": {figure: 2}, "n2": "nonsense", "nobody": {figure: 2}})
    assert judge(FOUR, checked[:1] + _healthy()[1:]) == judge(FOUR, _healthy())
    health = judge(FOUR, checked[:2] + _healthy()[2:])
    assert [(x.node, x.kind) for x in health.problems + health.notes] == [("n3", kind)]
    assert health.failures_left == left


def test_a_node_that_its_peers_cannot_reach_counts_as_failed() -> None:
    cut_off = _healthy(uptime_s=60, peers={"n3": {"unanswered": 10}})
    assert [(x.node, x.kind) for x in judge(FOUR, cut_off).problems] == [("n3", "mute")]
    assert not judge(FOUR, cut_off[:1] + _healthy(uptime_s=60)[1:]).problems, "one peer may lie"
    restarted = _healthy(uptime_s=60, peers={"n3": {"unanswered": 300}})[:3] + _healthy(uptime_s=1)[3:]
    assert not judge(FOUR, restarted).problems


def test_an_overloaded_node_is_named_with_a_remedy_but_has_not_failed() -> None:
    health = judge(FOUR, _healthy(delay_s=0.01)[:3] + _healthy(delay_s=0.3)[3:])
    assert [(x.node, x.state) for x in health.notes] == [("n3", "overloaded")]
    assert "share one client" in health.notes[0].remedy
    assert health.failures_left == 1


def test_failed_operations_of_clients_are_counted_but_change_no_verdict() -> None:
    four, counts = configuration_of(), {"unavailable": 7, "unknown": 2, "found": 90}
    old = signed_claim("w2", at_us=START_US - 60_000_000, counts=counts)
    health = judge(four, _healthy(four, clock_us=START_US), testimonies=[signed_claim("w1", None, counts=counts), old])
    assert (health.failed_operations_count, health.failures_left) == (9, 1)


def test_peers_reveal_a_wrong_clock_that_the_status_hides() -> None:
    seen = _healthy(peers={"n3": {"clock_offset_s": -600}, "n2": {"clock_offset_s": 1.4}})
    assert not judge(FOUR, seen[:1] + _healthy()[1:]).problems
    assert [(x.node, x.kind) for x in judge(FOUR, seen).problems] == [("n3", "clock")]


def test_more_than_f_nodes_have_to_report_lost_keys() -> None:
    blocked = _healthy(keys_blocked=3)
    assert not judge(FOUR, blocked[:1] + _healthy()[1:]).problems
    assert [x.kind for x in judge(FOUR, blocked[:2] + _healthy()[2:]).problems] == ["loss", "loss"]


def test_a_lying_node_can_neither_invent_nor_end_an_accusation() -> None:
    four = configuration_of()
    reports = _healthy(four, clock_us=START_US)
    reports[2] = _healthy(four, clock_us=2 * START_US, accused=["n0"], testimony="\ud800")[2]
    reports[1] = _healthy(four, clock_us=START_US, testimony=base64.b64encode(signed_claim("node 1")).decode())[1]
    forged = sign_testimony(four, claim("node 3", 0), key_of("node 2").sign)
    slander = [forged, b"junk", *(signed_claim(liar, 0) for liar in ("node 2", "w1", "w2", "w3"))]
    health = judge(four, reports, testimonies=[signed_claim("node 0"), *slander])
    assert [(x.node, x.kind) for x in health.problems] == [("n2", "accused")]
    assert [(x.node, x.kind) for x in health.notes] == [("n0", "reported")]
    assert health.verdict == "It works. One more failure stops it."
