"""A cross-check catches lying nodes, and never a node that is behind, evicts or restarts."""

import itertools
from collections.abc import Callable

import pytest

from quorumcache.core import messages as m
from quorumcache.core import testimony as t
from quorumcache.core.client.inquiry import Inquiry
from quorumcache.core.cross_check import PASSED, UNANSWERED, cross_check, forgery_in
from quorumcache.core.model import Entry
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.testing.byzantine import BEHAVIOURS
from quorumcache.wire.keys import verify
from tests.support.batches import Draft, passed_on
from tests.support.cluster import START_US, Cluster, configuration_of, key_of, slot

FOUR = configuration_of()
VERIFIER = Verifier(verify, [FOUR])
OLD, KNOWN, NEW = (Draft(FOUR).put("k", b"%d" % i, at_us=START_US - 10 + i).entry() for i in range(3))


def _check(answer: Callable[[m.Request], m.Reply], known: Entry | None = KNOWN) -> str:
    steps = cross_check(FOUR, VERIFIER, itertools.count().__next__, slot("k"), known)
    try:
        request = next(steps)
        while True:
            request = steps.send(answer(request))
    except StopIteration as end:
        return end.value


@pytest.mark.parametrize(
    ("behaviour", "only", "result"),
    [
        ("honest", m.Request, PASSED),
        ("forged-value", m.Request, t.FORGED_ENTRY),
        ("forged-stamp", m.Request, t.FORGED_ENTRY),
        ("corrupted-certificate", m.Request, t.FORGED_ENTRY),
        ("forged-value", m.Read, t.FALSE_READ),
        ("withholds-values", m.Read, t.FALSE_READ),
        ("withholds-values", m.Request, t.HIDDEN_WRITE),
        ("stale", m.Request, t.HIDDEN_WRITE),
        ("lying-floor", m.Request, t.HIDDEN_WRITE),
        ("refuses-everything", m.Request, UNANSWERED),
    ],
)
def test_each_lie_is_named(behaviour: str, only: type, result: str) -> None:
    node, liar = Cluster().nodes[0], BEHAVIOURS[behaviour](key_of("node 0").sign)

    def answer(request: m.Request) -> m.Reply:
        return liar.answer(node, request, START_US) if isinstance(request, only) else node.handle(request, START_US)

    for entry in (OLD, KNOWN):
        answer(passed_on(entry, FOUR))
    assert _check(answer) == result


@pytest.mark.parametrize("known", [KNOWN, None])
def test_a_correct_node_passes_whatever_happens_between_its_answers(known: Entry | None) -> None:
    cluster, events = Cluster(), []

    def answer(request: m.Request) -> m.Reply:
        event, node = events.pop(), cluster.nodes[0]
        if isinstance(event, Entry):
            node.handle(passed_on(event, FOUR), START_US)
        elif event == "restart":
            node = cluster.start(0)
        elif event == "evict" and slot("k") in node.slots.current:
            node.slots.drop(slot("k"))
        node.slots.frozen = event == "full disk"
        return node.handle(request, START_US)

    for schedule in itertools.product([OLD, KNOWN, NEW, "restart", "evict", "full disk", "nothing"], repeat=3):
        cluster.start(0, floor_us=0)
        events[:] = schedule
        assert _check(answer, known) == PASSED, schedule


def test_an_entry_of_an_epoch_that_the_checker_lacks_is_no_forgery() -> None:
    for oldest_epoch, is_forged in ((1, False), (2, True)):
        later = configuration_of(epoch=2, oldest_epoch=oldest_epoch)
        assert bool(forgery_in(later, Verifier(verify, [later]), OLD, slot("k"))) == is_forged


@pytest.mark.parametrize(("behaviour", "lies"), [("forged-value", {(1, t.FORGED_ENTRY): 1}), ("honest", {})])
def test_a_client_tells_an_outvoted_liar_from_a_node_that_is_behind(behaviour: str, lies: dict) -> None:
    cluster, liar = Cluster(), BEHAVIOURS[behaviour](key_of("node 1").sign)
    cluster.lies[1] = lambda request, reply: liar.twist(cluster.nodes[1], request, reply)
    for node in cluster.nodes:
        cluster.answer(node, passed_on(OLD if node == 1 else NEW, FOUR))
    client = cluster.client()
    for _ in range(8):
        client.get("k")
    assert client.core.outvoted == {1: slot("k")}
    client.core.schedule(Inquiry(client.core, 1, slot("k"), cluster.now_us))
    [(_, request)] = client.take()
    forged = m.FullAnswer(Draft(FOUR).put("other", b"").entry(), 0)
    client.core.receive(3, m.ReadFullReply(request.id, START_US, [forged]), START_US)  # Not the node that was asked.
    client.deliver(1, request)
    client.run()
    assert client.core.lies == lies
    assert client.core.is_idle
