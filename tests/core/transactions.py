"""Helpers for tests of transactions without sockets."""

from collections.abc import Callable

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Replacement
from quorumcache.core.client.outcome import Found, Missed, Outcome
from quorumcache.core.model import DELETE, PUT, header_is_mark
from tests.support.cluster import Client, Cluster
from tests.support.exact import lock_slot


def begin(client: Client, writes: dict[str, bytes | None], expected: dict[bytes, bytes] | None = None) -> object:
    """Queue a commit, and return its token. The value None deletes its key."""
    token = object()
    changes = {
        lock_slot(key): Replacement(DELETE) if value is None else Replacement(PUT, value)
        for key, value in writes.items()
    }
    client.core.transactions.commit(expected or {}, changes, token)
    return token


def outcome_of(client: Client, token: object) -> Outcome:
    """Let time pass until the operation has ended."""
    client.run()
    for _ in range(300):
        if token in client.outcomes:
            break
        client.cluster.advance(100_000)
    return client.outcomes[token]


def run(client: Client, queue: Callable[[object], None]) -> Outcome:
    """Return the outcome of the operation that `queue(token)` queues."""
    token = object()
    queue(token)
    return outcome_of(client, token)


def value_of(client: Client, key: str) -> bytes | None:
    """Return what a plain read finds."""
    outcome = run(client, lambda token: client.core.read(lock_slot(key), token))
    assert isinstance(outcome, Found | Missed), outcome
    return outcome.salted[16:] if isinstance(outcome, Found) else None


def play(client: Client, rounds: int) -> list[type[m.Request]]:
    """Deliver at most `rounds` round trips, and return the kind of request that each one had."""
    kinds: list[type[m.Request]] = []
    while len(kinds) < rounds and (sent := client.take()):
        kinds.append(type(sent[0][1]))
        for node, request in sent:
            client.deliver(node, request)
    return kinds


def stall(cluster: Cluster, writes: dict[str, bytes | None], rounds: int) -> tuple[Client, object]:
    """Return a client that has stopped after `rounds` round trips of a commit, and the commit's token."""
    client = cluster.client()
    token = begin(client, writes)
    play(client, rounds)
    cluster.client()  # The next client must not get the stalled one's number.
    cluster.clients.remove(client)
    return client, token


def marks_in(cluster: Cluster) -> int:
    """Return how many marks the first node has."""
    return sum(header_is_mark(held.header) for _, held in cluster.nodes[0].slots)
