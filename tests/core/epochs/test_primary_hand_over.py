"""§10, hand-over: a successor takes the writes that the node which leaves has not forwarded."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.node.upkeep.recovery import Recovery
from tests.support.cluster import configuration_of, slot
from tests.support.epoch_change import Move, with_nodes
from tests.support.steps import S


def hand_over(silent_s: int) -> tuple[bool, int]:
    """Replace the only holder of an old write. Return whether its successor has that, and how long it has asked."""
    before = configuration_of(namespaces=(NamespaceInfo("test", mode="primary"),), shards=32)
    key = next(key for key in map(str, range(1000)) if before.shard_of(slot(key)) == 0)
    leaver = before.order_of_shard(0)[0]
    move = Move(with_nodes(before, [4 if index == leaver else index for index in range(4)]), before)
    move.old.client().set(key, b"v")
    assert [index for index, node in move.old.nodes.items() if node.slots.current] == [leaver]
    move.old.now_us += 60 * S
    report, asked_us = move.report, []

    def late_report(peer: int, request: m.Request, now_us: int, client: bytes) -> m.Reply:
        asked_us.append(now_us - move.old.now_us)
        if peer == leaver and asked_us[-1] < silent_s * S:
            return m.Reject(request.id, now_us, m.OVERLOADED, "no answer")
        return report(peer, request, now_us, client)

    move.report = late_report
    for step in (move.seal, move.activate):
        for index in range(4):
            step(index)
    return slot(key) in move.new.nodes[leaver].slots.current, asked_us[-1]


def test_a_successor_waits_for_the_node_that_leaves() -> None:
    assert hand_over(silent_s=3)[0]


def test_a_dead_node_delays_its_successor_for_one_round_only() -> None:
    assert hand_over(silent_s=1000)[1] <= 12 * S


def test_mutant_that_does_not_wait_loses_the_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Recovery, "_awaits_leaver", lambda *_: False)
    assert not hand_over(silent_s=3)[0]
