"""A cross-check catches lying nodes, and never a node that is behind, evicts or restarts."""

import itertools
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core import testimony as t
from quorumcache.core.client.inquiry import Inquiry
from quorumcache.core.cross_check import (
    PASSED,
    UNANSWERED,
    Steps,
    check_grants,
    check_listing,
    check_signature,
    cross_check,
    forgery_in,
)
from quorumcache.core.model import Entry
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.testing.byzantine import BEHAVIOURS
from quorumcache.wire.keys import verify
from tests.support.batches import Draft, passed_on
from tests.support.cluster import START_US, Cluster, configuration_of, key_of, slot

FOUR = configuration_of()
VERIFIER = Verifier(verify, [FOUR])
NEW_ID = itertools.count().__next__
OLD, KNOWN, NEW = (Draft(FOUR).put("k", b"%d" % i, at_us=START_US - 10 + i).entry() for i in range(3))


def _check(answer: Callable[[m.Request], m.Reply], known: Entry | None = KNOWN) -> str:
    return _run(cross_check(FOUR, VERIFIER, NEW_ID, slot("k"), known), answer)


def _run(steps: Steps, answer: Callable[[m.Request], m.Reply]) -> str:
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


@pytest.mark.parametrize("is_false", [False, True])
def test_a_false_grant_is_caught_at_a_node_that_rejects_unsigned_writes(is_false: bool) -> None:
    node = Cluster().nodes[0]
    node.handle(passed_on(KNOWN, FOUR), START_US)

    def answer(request: m.Request) -> m.Reply:
        reply = node.handle(request, START_US)
        return replace(reply, signature=bytes(64)) if is_false and isinstance(reply, m.PrepareReply) else reply

    assert _run(check_grants(FOUR, NEW_ID, 0), answer) == PASSED
    assert _run(check_signature(FOUR, VERIFIER, NEW_ID, 0, slot("k")), answer) == (
        t.FALSE_GRANT if is_false else PASSED
    )
    assert not node.slots.promises
    assert not node.denied_counts


@pytest.mark.parametrize("event", ["nothing", "write", "eviction", "expiry"])
def test_a_listing_that_differs_for_a_reason_is_no_lie(event: str) -> None:
    node, end_us = Cluster().nodes[0], START_US + 1000
    node.handle(
        passed_on(Draft(FOUR).put("k", b"v", at_us=START_US - 20, expires_at_us=end_us).entry(), FOUR), START_US
    )
    assert slot("k") in node.slots.current

    def answer(request: m.Request) -> m.Reply:
        if isinstance(request, m.Scan) and event == "write":
            node.handle(passed_on(NEW, FOUR), START_US)
        elif isinstance(request, m.Scan) and event == "eviction":
            node.slots.drop(slot("k"))
        return node.handle(request, end_us if event == "expiry" else START_US)

    assert _run(check_listing(FOUR, VERIFIER, NEW_ID, slot("k")), answer) == PASSED
