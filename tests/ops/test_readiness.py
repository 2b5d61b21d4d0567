"""The next node may be stopped only if every group then still has a quorum of nodes that are ready.

A node is ready if it has recovered, votes, accepts writes, and its clients have connected again.
"""

from typing import Any

import pytest

from quorumcache.ops import readiness
from quorumcache.ops.readiness import blockers
from quorumcache.ops.survey import NodeReport
from quorumcache.testing import LocalCluster

CONFIGURATION = LocalCluster().configuration


def _reports(**changes: Any) -> list[NodeReport]:
    """Return the reports of four ready nodes, with these changes to the last one."""
    usual = {
        "configuration": CONFIGURATION.digest.hex(),
        "storage_takes_writes": True,
        "shards_recovering": 0,
        "shards_silent": 0,
        "sessions": {"clients": 5},
    }
    return [NodeReport(node, usual | (changes if node.index == 3 else {})) for node in CONFIGURATION.nodes]


def test_any_node_may_be_stopped_if_all_are_ready() -> None:
    assert blockers(CONFIGURATION, _reports()) == {}


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"shards_recovering": 7}, "recovers 7 shards"),
        ({"shards_silent": 2}, "does not vote yet in 2 shards"),
        ({"storage_takes_writes": False}, "takes no writes"),
        ({"configuration": "00"}, "another configuration"),
        ({"sessions": {"clients": 4}}, "it has 4 client sessions, and other nodes have 5"),
    ],
)
def test_a_node_that_is_not_ready_is_named_with_its_reason(changes: dict[str, Any], words: str) -> None:
    found = blockers(CONFIGURATION, _reports(**changes))
    assert list(found) == ["n3"]
    assert words in found["n3"]


def test_a_silent_node_is_not_ready_and_an_old_version_may_omit_its_clients() -> None:
    """A node that does not answer is not ready. An older version may leave out its number of clients."""
    silent = NodeReport(CONFIGURATION.nodes[0], None, "Connection refused")
    assert blockers(CONFIGURATION, [silent, *_reports()[1:]]) == {"n0": "Connection refused"}
    assert blockers(CONFIGURATION, _reports(sessions={"open": 3})) == {}


def test_shards_that_a_node_gave_up_are_named_and_do_not_block() -> None:
    """If a node has given up the recovery of shards, waiting would not bring their entries back."""
    assert readiness.shards_given_up(_reports(shards_given_up=3)) == {"n3": 3}
    assert blockers(CONFIGURATION, _reports(shards_given_up=3)) == {}


def test_one_node_cannot_block_a_restart_by_claiming_many_clients() -> None:
    """A false number of clients at one node does not block the others."""
    assert blockers(CONFIGURATION, _reports(sessions={"clients": 10**9})) == {}


def test_with_seven_nodes_one_may_be_away() -> None:
    configuration = LocalCluster(f=2).configuration
    usual = {"configuration": configuration.digest.hex()}
    reports = [
        NodeReport(node, usual if node.index else None, "" if node.index else "gone") for node in configuration.nodes
    ]
    assert blockers(configuration, reports) == {}


async def test_the_wait_does_not_report_each_recovered_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    left = iter(range(20, -1, -1))

    async def survey(*_: object, **__: object) -> list[NodeReport]:
        return _reports(shards_recovering=next(left))

    for name, value in (("survey", survey), ("POLL_S", 0), ("REPORT_S_MIN", 3600)):
        monkeypatch.setattr(readiness, name, value)
    said: list[dict[str, str]] = []
    assert await readiness.wait_until_ready(CONFIGURATION, timeout_s=3600, on_change=said.append) == {}
    assert said == [{"n3": "it recovers 20 shards"}]


def test_two_nodes_that_lack_a_client_are_not_ready() -> None:
    reports = _reports(sessions={"clients": 4})
    reports[2] = NodeReport(reports[2].node, reports[3].status)
    assert sorted(blockers(CONFIGURATION, reports)) == ["n2", "n3"]
