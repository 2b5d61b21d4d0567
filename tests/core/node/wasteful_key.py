"""A key that is due for a checkpoint, and the steps of that checkpoint."""

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Written
from quorumcache.core.model import PUT
from quorumcache.core.node.upkeep.compaction import Compaction
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.counter import encode_totals
from tests.support.fields import base_slot, cluster_of, put, remove, value_of
from tests.support.steps import S, finish


class WastefulKey:
    """A set with the member "stays" and 16 tombstones, or a counter with 16 fields of 1 that have no lease."""

    def __init__(self, kind, f=1, **changes):
        self.kind, self.cluster, self.base = kind, cluster_of(f, **changes), base_slot(kind)
        self.client = client = self.cluster.client()
        if kind == "set":
            finish(client, put(client, "set", b"stays"))
        for number in range(16):
            token = remove(client, "set", b"%d" % number) if kind == "set" else self.count(number, 1)
        finish(client, token)

    def count(self, number, total):
        slot = field_slot(self.base, self.client.core.writer + number.to_bytes(8))
        self.client.core.write(slot, PUT, b"", 0, token := object(), encode_totals(total, 0))
        return token

    def key(self, node):
        return self.cluster.nodes[node].slots.keys[self.base]

    def without(self, node, token):
        self.cluster.down = {node}
        assert isinstance(finish(self.client, token), Written)
        self.cluster.down = set()

    def withheld(self):
        """Certify the queued write, and return its commit, which no node gets."""
        for node, request in self.client.take():
            self.client.deliver(node, request)
        (_, commit), *_ = self.client.take()
        self.client.core.abandon(self.cluster.now_us)
        return commit

    def propose(self, proposer, peers, after_us=20 * S, replayed_at=()):
        """Return the commit of a checkpoint, which no node has got yet, or None if `peers` refuse it."""
        cluster, node = self.cluster, self.cluster.nodes[proposer]
        cluster.now_us += after_us
        while node.slots.rounds.proposer(self.base, cluster.now_us) != node.key:
            cluster.now_us += node.slots.rounds.length_us
        job = Compaction(node, lambda x, now: node.handle(x, now) if isinstance(x, m.Prepare) else None, first_id=0)
        job.wake(cluster.now_us)
        for other in replayed_at:
            cluster.answer(other, job.outbox[0][1])
        for peer in peers if job.outbox else ():
            job.receive(peer, cluster.answer(peer, job.outbox[0][1]), cluster.now_us)
        return next((request for _, request in job.outbox if isinstance(request, m.Commit)), None)

    def send(self, commit, *nodes):
        return [self.cluster.answer(node, commit).codes[0] for node in nodes]

    def value(self, *, down=()):
        self.cluster.down = set(down)
        value = value_of(self.cluster.client(), self.kind)
        self.cluster.down = set()
        return value
