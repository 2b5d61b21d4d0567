"""§17, client rule 5: nodes forget a tombstone between a client's read and its proposal."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Replacement, Swap
from quorumcache.core.client.exact.proposal import grants_of
from quorumcache.core.client.outcome import UNKNOWN, Decided, Unchanged
from quorumcache.core.model import PUT
from tests.support.cluster import Client, Cluster, key_of
from tests.support.exact import ask, delete, exact_configuration, lock_slot, plus, put, refused
from tests.support.steps import S, finish


class Sessions(Cluster):
    """Nodes that know that full reads come from a client, and so hide overdue tombstones."""

    def answer(self, node: int, request: m.Request) -> m.Reply | None:
        if type(request) is m.ReadFull:
            return self.nodes[node].handle(request, self.now_us, key_of("w1").public)
        return super().answer(node, request)


def after_the_read(forgetting: range, *, is_mark: bool = False) -> tuple[Cluster, Client, object]:
    """Let an increment read an old tombstone. Then let the nodes `forgetting` forget it."""
    cluster = Sessions(configuration=exact_configuration())
    client = cluster.client()
    for change in (put(b"7"), delete()):
        last = finish(client, ask(client, change))
    cluster.now_us += 30 * S
    token = ask(client, Swap(last.header, Replacement(PUT, b"mark", is_mark=True)) if is_mark else plus())
    for node, read in client.take():
        if type(read) is m.Read:  # A swap needs none, and sends its votes again.
            client.deliver(node, read)
    for node in forgetting:
        cluster.nodes[node].tick(cluster.now_us)
        assert lock_slot() not in cluster.nodes[node].slots.current
    return cluster, client, token


def until_the_next_vote(client: Client) -> list[tuple[int, m.Request]]:
    """Return the requests for the client's second header, undelivered."""
    headers = set()
    for _ in range(20):
        sent = client.take()
        headers |= {each.header for _, each in sent if type(each) is m.Vote}
        if len(headers) > 1:
            return sent
        for each in sent:
            client.deliver(*each)
    raise AssertionError("the client keeps its first header")


@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_a_write_succeeds_if_nodes_forget_the_tombstone_that_it_has_read(count: int) -> None:
    _, client, token = after_the_read(range(count))
    outcome = finish(client, token)
    assert isinstance(outcome, Decided)
    assert outcome.salted[16:] == b"1"


def test_the_write_goes_on_if_a_rival_beats_both_headers() -> None:
    cluster, client, token = after_the_read(range(4))
    held_back, rival = until_the_next_vote(client), cluster.client()
    finish(rival, ask(rival, plus(10)))
    for each in held_back:
        client.deliver(*each)
    assert finish(client, token).salted[16:] == b"11"


def test_an_increment_is_not_repeated_if_another_client_finishes_its_first_header() -> None:
    cluster, client, token = after_the_read(range(0))
    first = []

    def refuse(request: m.Request, reply: m.Reply) -> m.Reply:
        if type(request) is m.Vote:
            first.append(request)
        return refused(request, cluster.now_us, m.STALE) if isinstance(request, m.Vote | m.VoteAll) else reply

    cluster.lies = dict.fromkeys((0, 1), refuse)  # In effect, one node lies and another is late.
    held_back = until_the_next_vote(client)
    cluster.lies = {}
    vote = first[0]
    votes = grants_of({node: cluster.answer(node, vote).signature for node in range(3)}, 3)
    lock = m.Lock(1, vote.configuration, vote.group, vote.header, vote.salted, vote.signature, vote.ballot, votes)
    assert all(cluster.answer(node, lock).code == m.OK for node in range(4))
    rival = cluster.client()
    assert finish(rival, ask(rival, plus(10))).salted[16:] == b"11"
    for each in held_back:
        client.deliver(*each)
    outcome = finish(client, token)
    assert finish(rival, ask(rival, plus(0))).salted[16:] == b"11"
    assert outcome.kind == UNKNOWN


def test_the_first_mark_of_a_transaction_ends_as_a_conflict() -> None:
    _, client, token = after_the_read(range(4), is_mark=True)
    assert finish(client, token) == Unchanged(b"", b"")
