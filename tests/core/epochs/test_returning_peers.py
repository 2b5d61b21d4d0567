"""§10: a joining node waits for a peer again once that peer is back."""

from dataclasses import replace

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.node.upkeep.recovery import Recovery
from tests.support.cluster import configuration_of, slot
from tests.support.epoch_change import Move, with_nodes
from tests.support.steps import S


class MoveWithoutRecovery(Move):
    def _recover(self, *_arguments: object) -> None:
        """Leave the recovery to the test."""


def test_a_distant_leaver_that_returns_between_two_passes_hands_over_its_write() -> None:
    before = configuration_of(namespaces=(NamespaceInfo("test", mode="primary"),), shards=32)
    before = replace(before, op_time_us=S, max_skew_us=S)
    key = next(key for key in map(str, range(1000)) if before.shard_of(slot(key)) == 20)
    leaver = before.order_of_shard(20)[0]
    move = MoveWithoutRecovery(with_nodes(before, [4 if index == leaver else index for index in range(4)]), before)
    move.old.client().set(key, b"v")
    assert [index for index, node in move.old.nodes.items() if node.slots.current] == [leaver]
    for step in (move.seal, move.activate):
        for index in range(4):
            step(index)
    joiner, now_us = move.new.nodes[leaver], move.new.now_us
    recovery, back_us = Recovery(joiner, now_us, first_id=1, joined=range(32), before=before), now_us + 3 * S
    under_way: list[tuple[int, int, m.Request]] = []
    while not recovery.finished and now_us < back_us + 60 * S:
        now_us += 1000
        if now_us == back_us:  # The link drops these requests when its session opens.
            under_way = [each for each in under_way if each[1] != leaver or recovery.is_wanted(each[2].id)]
        for due_us, peer, request in under_way:
            if due_us == now_us:
                recovery.receive(peer, move.report(peer, request, now_us, joiner.key), now_us)
        recovery.wake(now_us)
        under_way = [each for each in under_way if each[0] > now_us]
        for (peer,), request in recovery.outbox:
            under_way.append((max(now_us, back_us) + 50_000 if peer == leaver else now_us + 1000, peer, request))
        recovery.outbox = []
    assert recovery.finished
    assert slot(key) in joiner.slots.current
