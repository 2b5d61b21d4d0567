"""A cluster whose nodes do their upkeep when the test lets time pass."""

from typing import Any

from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from tests.support.cluster import Cluster
from tests.support.fields import configuration, put
from tests.support.steps import S, finish


def keep_up(cluster: Cluster, seconds: int) -> None:
    """Let the running nodes of any cluster do their upkeep for `seconds`."""
    machines = [AntiEntropy(node, first_id=0, now_us=cluster.now_us) for _, node in sorted(cluster.nodes.items())]
    _live(cluster, machines, seconds, set())


def _live(cluster: Cluster, machines: list[AntiEntropy], seconds: int, lonely: set[int]) -> None:
    cluster.missed = {machine.node.index: machine.missed for machine in machines}
    for _ in range(2 * seconds):
        cluster.advance(S // 2)
        for index in cluster.nodes.keys() - cluster.down:
            cluster.nodes[index].tick(cluster.now_us)
            if index not in lonely:
                _drive(cluster, machines[index])
                cluster.ask_questions(index)


def _drive(cluster: Cluster, machine: Any) -> None:
    """Wake a job of a node, and deliver its requests until it has none."""
    machine.wake(cluster.now_us)
    while machine.outbox:
        peers, request = machine.outbox.pop(0)
        for peer in peers:
            if (reply := cluster.answer(peer, request)) is not None:
                machine.receive(peer, reply, cluster.now_us)


class Group(Cluster):
    """Four nodes with one shard, which do their upkeep in `live`. Nodes in `lonely` do not reach their peers."""

    def __init__(self, limits: NodeLimits | None = None, **changes: Any) -> None:
        super().__init__(1, configuration(shards=1, **changes))
        self.writer = self.client()
        self.lonely: set[int] = set()
        nodes = [self.start(index, floor_us=0, limits=limits) for index in range(4)]
        self.machines = [AntiEntropy(node, first_id=0, now_us=self.now_us) for node in nodes]

    def live(self, seconds: int) -> None:
        _live(self, self.machines, seconds, self.lonely)

    def drive(self, machine: Any) -> None:
        _drive(self, machine)

    def miss_a_set(self, members: int = 1) -> None:
        """Write a set while node 3 is down. Then give that node the tombstone of another key."""
        self.down = {3}
        for token in [put(self.writer, "set", b"%d" % number) for number in range(members)]:
            finish(self.writer, token)
        self.down = set()
        self.now_us += S
        finish(self.writer, self.writer.delete("other"))
