"""Anti-entropy fetches the further pages of a bucket within its budget (§8, rule 8)."""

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
