"""Helpers for tests of compare-and-set: a cluster with an exact namespace, common changes, and hand-made proposals."""

import itertools
import random

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Changer, Replacement
from quorumcache.core.config import Configuration, NamespaceInfo
from quorumcache.core.model import (
    DELETE,
    PUT,
    Certificate,
    Entry,
    Grant,
    digest_of,
    encode_header,
    slot_of,
    stamp_of,
    value_hash_of,
)
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.core.proofs.certificate import Verifier, exact_grant_string, intent_string, vote_string
from quorumcache.core.proofs.lineage import successor_of
from quorumcache.wire.keys import verify
from tests.support.cluster import Client, Cluster, configuration_of, key_of

LIFE_US = 5_000_000
#: The requests that vote for, lock and commit a header: for one header, and for many at once.
VOTES, LOCKS, COMMITS = (m.Vote, m.VoteAll), (m.Lock, m.LockAll), (m.Commit, m.CommitAll)
GAP_US = 14_000_000


def exact_configuration(f: int = 1, **changes: object) -> Configuration:
    """Return the usual configuration, with an exact namespace "locks" beside "test"."""
    spaces = (NamespaceInfo("test"), NamespaceInfo("locks", "exact"))
    return configuration_of(f, namespaces=spaces, shards=1, **changes)


def lock_slot(key: str = "k") -> bytes:
    """Return the slot of a key in the namespace "locks"."""
    return slot_of(b"locks", key.encode())


def plus(by: int = 1) -> Changer:
    """Return a change that adds `by` to the stored number. A missing number counts as 0."""
    return lambda header, salted, _now_us: Replacement(PUT, str(int(salted[16:] or b"0") + by).encode())


def put(value: bytes, ttl_us: int = 0) -> Changer:
    """Return a change that always writes `value`."""
    return lambda header, salted, now_us: Replacement(PUT, value, now_us + ttl_us if ttl_us else 0)


def add(value: bytes, ttl_us: int = 0) -> Changer:
    """Return a change that writes `value` if the key does not exist."""
    return lambda header, salted, now_us: None if header else Replacement(PUT, value, now_us + ttl_us if ttl_us else 0)


def swap(expected: bytes, value: bytes) -> Changer:
    """Return a change that writes `value` if the stored value is `expected`."""
    return lambda header, salted, _now_us: Replacement(PUT, value) if header and salted[16:] == expected else None


def delete() -> Changer:
    """Return a change that deletes the key if it exists."""
    return lambda header, salted, _now_us: Replacement(DELETE) if header else None


def refused(request: m.Request, now_us: int, code: int, detail: str = "") -> m.Reply:
    """Return a node's refusal to vote for or lock one header, or all headers of a request."""
    if isinstance(request, m.VoteAll | m.LockAll):
        return m.BallotsReply(request.id, now_us, bytes([code]) * len(request.headers))
    return m.BallotReply(request.id, now_us, code, detail=detail)


_tokens = itertools.count()


def ask(client: Client, change: Changer, key: str | bytes = "k") -> object:
    """Queue a compare-and-set of a key or slot. Its outcome appears in `outcomes` under the returned token."""
    token = ("exact", next(_tokens))
    client.core.exact(lock_slot(key) if isinstance(key, str) else key, change, token)
    return token


class Hand:
    """One header, proposed by hand by the writer `name`, with votes and grants of the nodes that a test chooses."""

    def __init__(
        self,
        configuration: Configuration,
        at_us: int,
        *,
        after: bytes = b"",
        name: str = "w1",
        value: bytes = b"v",
        key: str = "k",
        metadata: bytes | None = None,
        expires_at_us: int = 0,
        kind: int = PUT,
    ) -> None:
        self.configuration = configuration
        writer = key_of(name)
        self.stamp = stamp_of(at_us, writer.public, 7)
        self.salted = b"salt of sixteen." + value
        slot = lock_slot(key)
        self.header = encode_header(
            slot,
            self.stamp,
            kind,
            value_hash_of(self.salted),
            len(value),
            expires_at_us,
            successor_of(after) if metadata is None else metadata,
        )
        self.digest = digest_of(self.header)
        self.root = merkle.root_of(self.digest)
        self.group = configuration.group_of(slot)
        self.writer = writer.public
        self.signature = writer.sign(intent_string(configuration.digest, self.group.id, self.root))

    def ballot(self, at_us: int, name: str = "w1") -> bytes:
        """Return a ballot with this time."""
        return stamp_of(at_us, key_of(name).public, 7)

    def signed(self, ballot: bytes, nodes: tuple[int, ...], *, grant: bool = False) -> tuple[Grant, ...]:
        """Return the votes of these nodes, or their grants."""
        string = (exact_grant_string if grant else vote_string)(
            self.configuration.digest, self.group.id, self.root, ballot
        )
        return tuple(Grant(node, b"\x01", key_of(f"node {node}").sign(string)) for node in nodes)

    def vote(self, ballot: bytes = b"", lock_ballot: bytes = b"", nodes: tuple[int, ...] = (0, 1, 2)) -> m.Vote:
        """Return the request for a vote. With `lock_ballot`, it carries a lock certificate of that ballot."""
        votes = self.signed(lock_ballot, nodes) if lock_ballot else ()
        head = (1, self.configuration.digest, self.group.id, self.header, self.salted, self.signature)
        return m.Vote(*head, ballot or self.stamp, lock_ballot, votes)

    def lock(self, ballot: bytes = b"", nodes: tuple[int, ...] = (0, 1, 2)) -> m.Lock:
        """Return the request for a grant."""
        head = (2, self.configuration.digest, self.group.id, self.header, self.salted, self.signature)
        return m.Lock(*head, ballot or self.stamp, self.signed(ballot or self.stamp, nodes))

    def entry(self, ballot: bytes = b"", nodes: tuple[int, ...] = (0, 1, 2)) -> Entry:
        """Return the entry with its certificate of this ballot."""
        ballot = ballot or self.stamp
        grants = self.signed(ballot, nodes, grant=True)
        certificate = Certificate(
            self.configuration.digest, self.group.id, self.root, 1, self.writer, self.signature, grants, ballot
        )
        return Entry(self.header, self.salted, certificate, 0, b"")

    def commit(self, ballot: bytes = b"", nodes: tuple[int, ...] = (0, 1, 2)) -> m.Commit:
        """Return the commit of the entry."""
        entry = self.entry(ballot, nodes)
        bundle = m.Bundle(entry.certificate, b"", [m.Item(0, entry.header, entry.salted)])
        return m.Commit(3, self.configuration.digest, [bundle])


def restart(cluster: Cluster, index: int, limits: NodeLimits | None = None) -> ExactRecovery:
    """Restart a node without state. Pass the returned recovery to `recover`."""
    started_us = cluster.now_us
    node = cluster.start(index, limits=limits)
    for shard in node.slots.shards:
        node.slots.activate(shard)
    return ExactRecovery(node, started_us, first_id=1 << 40)


def recover(cluster: Cluster, recovery: ExactRecovery, rounds: int = 10) -> bool:
    """Deliver the recovery's requests and their replies, without advancing time. Return whether it finished."""
    for _ in range(rounds):
        recovery.wake(cluster.now_us)
        sent, recovery.outbox[:] = list(recovery.outbox), []
        for nodes, request in sent:
            for node in nodes:
                reply = cluster.answer(node, request)
                if reply is not None:
                    recovery.receive(node, reply, cluster.now_us)
    return recovery.finished


class Race:
    """Clients whose messages arrive in random order, late, twice or never."""

    def __init__(self, cluster: Cluster, seed: int, *, loss: float = 0.0) -> None:
        self.cluster = cluster
        self.draw = random.Random(seed)
        self.loss = loss
        self._under_way: list[tuple[Client, int, m.Request]] = []
        self._replies: list[tuple[Client, int, m.Reply]] = []

    def run(self, steps_max: int = 100_000) -> None:
        """Run until every client is idle."""
        cluster, draw = self.cluster, self.draw
        for _ in range(steps_max):
            for client in cluster.clients:
                self._under_way += [(client, node, request) for node, request in client.take()]
            if self._under_way and draw.random() < 0.6:
                at = draw.randrange(len(self._under_way))
                client, node, request = self._under_way[at]
                if draw.random() > 0.1:
                    self._under_way.pop(at)
                if draw.random() < self.loss:
                    continue
                reply = cluster.answer(node, request)
                if reply is not None:
                    self._replies.append((client, node, reply))
            elif self._replies:
                client, node, reply = self._replies.pop(draw.randrange(len(self._replies)))
                client.core.receive(node, reply, cluster.now_us)
                client._collect()
            elif all(client.core.is_idle for client in cluster.clients):
                return
            elif not self._under_way or draw.random() < 0.03:
                due = [c.core.deadline_us for c in cluster.clients if c.core.deadline_us is not None]
                cluster.now_us = max(cluster.now_us + 1, min(due))
                for client in cluster.clients:
                    client.core.wake(cluster.now_us)
                    client._collect()
                for node in cluster.nodes.values():
                    node.tick(cluster.now_us)
        raise AssertionError("the race does not end")


__all__ = ["COMMITS", "GAP_US", "LIFE_US", "LOCKS", "VOTES", "Hand", "Race", "Verifier", "refused", "verify"]
