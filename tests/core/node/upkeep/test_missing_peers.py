"""A recovery with enough reports waits for a dead peer once, and not in every shard (§7)."""

from quorumcache.core import messages as m
from quorumcache.core.node.upkeep.recovery import SHARDS_AT_ONCE_MAX, settling_us
from tests.core.node.recovery import Restart

SHARDS = 8 * SHARDS_AT_ONCE_MAX
DEAD = 6


def restart_beside_a_dead_peer() -> Restart:
    restart = Restart(f=2, shards=SHARDS)
    restart.tamper = lambda node, _request, reply: None if node == DEAD else reply
    restart.cluster.now_us += settling_us(restart.cluster.configuration)
    return restart


def test_a_dead_peer_costs_the_grace_time_once() -> None:
    restart = restart_beside_a_dead_peer()
    restart.run(2 * restart.cluster.configuration.grace_us)
    assert restart.recovery.finished
    assert restart.recovery.given_up_count == 0


def test_a_peer_is_waited_for_again_after_a_late_page() -> None:
    restart = restart_beside_a_dead_peer()
    cluster, recovery = restart.cluster, restart.recovery
    restart.step()
    cluster.now_us += cluster.configuration.grace_us
    recovery.wake(cluster.now_us)
    late = cluster.answer(DEAD, next(request for peer, request in restart.asked if peer == DEAD))
    assert isinstance(late, m.ReportReply)
    recovery.receive(DEAD, late, cluster.now_us)
    restart.step()
    assert len(restart.node.slots.recovering) == SHARDS - SHARDS_AT_ONCE_MAX
