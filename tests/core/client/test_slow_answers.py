"""§4 and §14: slow answers cost time, but cause no errors, no full reads and little more load."""

import heapq
from collections import Counter
from collections.abc import Callable

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found
from tests.core.client.reads import withhold
from tests.support.cluster import Client, Cluster

MS = 1000
#: The cost of a full read of a slot at a node, as a multiple of the cost of a fast read.
FULL_COST = 50


class Network:
    """Brings a client's messages to its cluster on virtual time.

    The round trip to a node takes `way_ms[node]`. A node answers one request after another, and needs `each_us` for
    each slot. `silent(node, request)` tells which requests are never answered. As in a real session, a request that
    waits for its answer is not sent again.
    """

    def __init__(self, client: Client, way_ms: tuple[float, ...], each_us: int) -> None:
        self.client = client
        self.cluster = client.cluster
        self.way_us = [round(ms * MS) for ms in way_ms]
        self.each_us = each_us
        self.free_at_us = [0] * len(way_ms)
        self.silent: Callable[[int, m.Request], bool] = lambda _node, _request: False
        #: For each node: the number of requests, and the number of values that it was asked for.
        self.requests: Counter[int] = Counter()
        self.values: Counter[int] = Counter()
        self._arriving: list[tuple[int, int, int, m.Reply]] = []
        self._under_way: set[tuple[int, int]] = set()
        self._count = 0

    def _send(self, node: int, request: m.Request) -> None:
        if (node, request.id) in self._under_way:
            return
        self._under_way.add((node, request.id))
        self.requests[node] += 1
        cost = 1
        if isinstance(request, m.Read):
            self.values[node] += max(0, request.values_to - request.values_from)
            cost = len(request.slots)
        elif isinstance(request, m.ReadFull):
            cost = FULL_COST * len(request.slots)
        if self.silent(node, request):
            return
        reply = self.cluster.answer(node, request)
        assert reply is not None
        begin_us = max(self.cluster.now_us + self.way_us[node] // 2, self.free_at_us[node])
        self.free_at_us[node] = begin_us + cost * self.each_us
        self._count += 1
        heapq.heappush(self._arriving, (self.free_at_us[node] + self.way_us[node] // 2, self._count, node, reply))

    def run(self) -> int:
        """Run until the client is idle. Return how long that took, in microseconds."""
        core, began_us = self.client.core, self.cluster.now_us
        while True:
            for node, request in self.client.take():
                self._send(node, request)
            if core.is_idle:
                return self.cluster.now_us - began_us
            deadline_us = core.deadline_us
            assert deadline_us is not None
            if self._arriving and self._arriving[0][0] <= deadline_us:
                self.cluster.now_us, _, node, reply = heapq.heappop(self._arriving)
                self._under_way.discard((node, reply.id))
                core.receive(node, reply, self.cluster.now_us)
            else:
                self.cluster.now_us = max(self.cluster.now_us, deadline_us)
                core.wake(self.cluster.now_us)

    def read_all(self, keys: list[str]) -> int:
        """Read these keys at once, and check that all are found. Return how long that took, in microseconds."""
        tokens = [self.client.read(key) for key in keys]
        took_us = self.run()
        for key, token in zip(keys, tokens, strict=True):
            outcome = self.client.outcomes[token]
            assert isinstance(outcome, Found), outcome
            assert outcome.salted[16:] == key.encode()
        return took_us


def network_of(keys: list[str], *way_ms: float, each_us: int = 1) -> Network:
    """Return the network of a client that has asked nothing yet, in a cluster that has these keys."""
    cluster = Cluster()
    writer = cluster.client()
    for key in keys:
        writer.write(key, key.encode())
    writer.run()
    return Network(cluster.client(), way_ms, each_us)


def test_requests_to_busy_nodes_are_sent_once_and_cause_no_full_reads() -> None:
    """On busy nodes, requests wait for a second behind each other.

    The client sends them once, and reads nothing in full.
    """
    keys = [f"k{i}" for i in range(2100)]
    network = network_of(keys, 0.3, 0.3, 0.3, 0.3, each_us=500)
    for _ in range(5):
        assert network.read_all(keys) > 1_000_000
    assert network.client.core.counts["reads_settled"] == 0
    batches = 5 * 3
    assert max(network.requests.values()) <= batches + batches // 10 + 10


@pytest.mark.parametrize("busy", [1, 4])
def test_nodes_that_become_slow_get_more_time_and_no_extra_load(busy: int) -> None:
    """If one node or all nodes become 200 times slower, time limits rise with the answers, and the load does not."""
    keys = [f"k{i}" for i in range(64)]
    network = network_of(keys, 0.3, 0.3, 0.3, 0.3)
    for _ in range(20):
        network.read_all(keys)
    network.requests.clear()
    network.way_us[:busy] = [60 * MS] * busy
    for _ in range(100):
        network.read_all(keys)
    assert network.client.core.counts["reads_settled"] == 0
    assert sum(network.requests.values()) <= 400 + 40 + 10


def test_values_come_from_the_nearest_node() -> None:
    keys = [f"k{i}" for i in range(100)]
    network = network_of(keys, 60, 20, 100, 80)
    network.read_all(keys[:1])
    network.values.clear()
    took_us = [network.read_all([key]) for key in keys]
    assert +network.values == {1: 100}
    assert max(took_us) < 81 * MS, "a read must end as soon as three nodes have answered"
    assert network.client.core.counts["reads_settled"] == 0


def test_a_near_node_that_keeps_values_back_loses_its_place() -> None:
    """A near node that withholds values is no longer asked first.

    Until then it costs a few reads one more round trip.
    """
    keys = [f"k{i}" for i in range(100)]
    network = network_of(keys, 1, 20, 20, 20)
    network.cluster.lies[0] = lambda request, reply: withhold(request, reply) if isinstance(request, m.Read) else reply
    took_us = [network.read_all([key]) for key in keys]
    assert max(took_us) < 42 * MS
    assert sum(took > 21 * MS for took in took_us) <= 3
    assert network.client.core.counts["reads_settled"] == 0


def test_a_near_node_that_is_silent_when_asked_for_values_loses_its_place() -> None:
    keys = [f"k{i}" for i in range(100)]
    network = network_of(keys, 1, 20, 20, 20)
    network.read_all(keys[:1])
    network.silent = lambda node, request: node == 0 and isinstance(request, m.Read) and request.values_to > 0
    took_us = [network.read_all([key]) for key in keys]
    assert max(took_us) < 150 * MS
    assert sum(took > 21 * MS for took in took_us) <= 3
    assert network.client.core.counts["reads_settled"] == 0


def test_reads_under_way_when_a_node_falls_silent_end_soon() -> None:
    """If a node falls silent, the reads under way end soon, even if there are more reads than hedges are allowed."""
    keys = [f"k{i}" for i in range(60)]
    network = network_of(keys, 1, 1, 1, 1)
    for key in keys:
        network.read_all([key])
    network.silent = lambda node, _request: node == 0
    tokens = []
    for key in keys:
        tokens.append(network.client.read(key))
        for node, request in network.client.take():
            network._send(node, request)
    assert network.run() < 300 * MS
    assert all(isinstance(network.client.outcomes[token], Found) for token in tokens)
    assert network.client.core.counts["reads_settled"] == 0
