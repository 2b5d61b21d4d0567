"""Anti-entropy fetches buckets within its budget, and charges a debt to the peer that caused it (§8, rule 8)."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Written
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.core.types.digests import bucket_of
from tests.support.fields import base_slot, cluster_of, put, slot_at
from tests.support.steps import S, finish

VALUE = bytes(1_000_000)


def test_a_further_page_waits_for_the_budget_and_still_comes() -> None:
    """Otherwise a liar's endless pages run up a debt, during which the node compares with nobody."""
    cluster = cluster_of()
    client = cluster.client()
    names = [name for name in (b"%d" % n for n in range(4000)) if bucket_of(slot_at("map", name)) == 0][:6]
    for name in names:
        assert isinstance(finish(client, put(client, "map", name, VALUE)), Written)
    node = cluster.start(3, floor_us=0)
    job = AntiEntropy(node, first_id=0, now_us=cluster.now_us, bytes_per_s=len(VALUE))
    budgets = []
    while not job.rounds_count:
        cluster.advance(S // 20)
        job.wake(cluster.now_us)
        while job.outbox:
            (peer,), request = job.outbox.pop(0)
            if isinstance(request, m.Fields) and request.after:
                budgets.append(job.budget.left_bytes)
            job.receive(peer, cluster.answer(peer, request), cluster.now_us)
    assert [left_bytes > 0 for left_bytes in budgets] == [True]
    assert len(node.slots.keys[base_slot("map")].fields) == len(names)


@pytest.mark.parametrize(("debt_s", "wait_s"), [(40, 40), (1000, 70)])
def test_only_the_peer_that_overdrew_the_budget_waits(debt_s: int, wait_s: int) -> None:
    """The round with that peer ends after 10 s. The peer then waits for the rest of its debt, or for a minute."""
    cluster = cluster_of()
    client = cluster.client()
    assert isinstance(finish(client, put(client, "map", b"field", VALUE)), Written)
    node = cluster.start(3, floor_us=0)
    job = AntiEntropy(node, first_id=0, now_us=cluster.now_us, bytes_per_s=len(VALUE) // debt_s)
    rounds_us: dict[int, list[int]] = {0: [], 1: [], 2: []}
    for _ in range(2 * 90):
        cluster.advance(S // 2)
        job.wake(cluster.now_us)
        while job.outbox:
            (peer,), request = job.outbox.pop(0)
            if isinstance(request, m.ShardSums):
                rounds_us[peer].append(cluster.now_us)
            job.receive(peer, cluster.answer(peer, request), cluster.now_us)
    began_us, *later_us = rounds_us[0]
    assert [at_us < began_us + 15 * S for at_us in rounds_us[1][:1]] == [True]
    assert wait_s - 2 <= (later_us[0] - began_us) / S <= wait_s + 6
