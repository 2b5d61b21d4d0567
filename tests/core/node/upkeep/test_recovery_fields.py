"""§7: a key with fields is recovered as a whole or not at all.

This holds even if the key changes between two pages of a report, or if a reporter lies.
"""

from collections.abc import Callable

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found, Written
from quorumcache.core.model import PUT, header_time
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.siblings import Siblings, encode_seen
from tests.support.cluster import Client, Cluster, key_of
from tests.support.fields import base_slot, cluster_of, delete_key, put, read
from tests.support.steps import finish

S = 1_000_000


def recovered(cluster: Cluster, between: Callable[[int], None]) -> Node:
    """Restart node 0 without state, and recover it. `between` is called before each page, with its number."""
    node = cluster.start(0)
    recovery = Recovery(node, cluster.now_us, first_id=1)
    cluster.now_us += 11 * S
    pages = 0
    for _ in range(3000):
        if recovery.finished:
            break
        recovery.wake(cluster.now_us)
        out, recovery.outbox = recovery.outbox, []
        for nodes, request in out:
            for peer in nodes:
                between(pages)
                pages += 1
                reply = cluster.answer(peer, request)
                if reply is not None:
                    recovery.receive(peer, reply, cluster.now_us)
        assert pages < 1000, "the node asks without end"
        if not recovery.outbox:
            cluster.now_us += 100_000
    assert recovery.finished
    return node


def filled(count: int) -> tuple[Cluster, Client]:
    cluster = cluster_of(shards=1)
    client = cluster.client()
    for token in [put(client, "map", b"%03d" % i) for i in range(count)]:
        assert isinstance(finish(client, token), Written)
    finish(client, put(client, "set", b"beside it"))
    return cluster, client


def test_a_new_time_to_live_between_two_pages_does_not_spoil_the_report() -> None:
    cluster, client = filled(100)

    def touch(page: int) -> None:
        if page == 3:
            client.core.write(base_slot("map"), PUT, b"", cluster.now_us + 60 * S, "touch")
            client.run()
            assert isinstance(client.outcomes["touch"], Written)

    node = recovered(cluster, touch)
    assert len(node.slots.keys[base_slot("map")].fields) == 100
    assert node.slots.keys[base_slot("map")].digest() == cluster.nodes[1].slots.keys[base_slot("map")].digest()


@pytest.mark.parametrize("count", [63, 0, 62])
def test_a_field_that_comes_after_a_key_was_reported_does_not_spoil_the_report(count: int) -> None:
    """A report stays valid if its page ended with the whole key, and the key then gets another field."""
    cluster, client = filled(max(count, 1))

    def add(page: int) -> None:
        if page == 3:
            client_put = put(client, "map", b"999")
            client.run()
            assert isinstance(client.outcomes[client_put], Written)

    node = recovered(cluster, add)
    assert len(node.slots.keys[base_slot("map")].fields) >= max(count, 1)
    assert base_slot("set") in node.slots.keys


def test_a_key_recreated_between_two_pages_does_not_spoil_the_recovery_of_other_keys() -> None:
    cluster, client = filled(100)

    def renew(page: int) -> None:
        if page == 3:
            finish(client, delete_key(client, "map"))
            for token in [put(client, "map", b"%03d" % i) for i in range(100)]:
                assert isinstance(finish(client, token), Written)

    node = recovered(cluster, renew)
    assert base_slot("set") in node.slots.keys
    key = node.slots.keys.get(base_slot("map"))
    assert key is None or len(key.fields) == 100


def test_a_reported_sibling_is_kept_only_if_no_other_replaces_it() -> None:
    """Of the reported siblings, the node keeps only those that no other one replaces.

    One peer still has siblings that an entry of another peer replaces. If the node kept them, it would differ from all
    others for ever.
    """
    cluster = cluster_of(shards=1)
    client = cluster.client()
    slots = [field_slot(base_slot("siblings"), key_of("w1").public + bytes((i,)) * 8) for i in range(3)]
    for i in range(2):
        client.core.write(slots[i], PUT, b"old", 0, i, b"")
        finish(client, i)
    found = read(client, base_slot("siblings"))
    assert isinstance(found, Found)
    seen = Siblings().seen_in(found.fields or ())
    cluster.now_us += S
    cluster.down.add(3)
    client.core.write(slots[2], PUT, b"new", 0, "new", encode_seen(seen))
    finish(client, "new")
    cluster.down.clear()
    assert [len(cluster.nodes[i].slots.keys[base_slot("siblings")].fields) for i in range(4)] == [1, 1, 1, 2]
    node = recovered(cluster, lambda page: None)
    key = node.slots.keys[base_slot("siblings")]
    assert list(key.fields) == [slots[2]]
    assert key.digest() == cluster.nodes[1].slots.keys[base_slot("siblings")].digest()
    assert key.barrier_us >= max(header_time(raw) for raw, _ in found.fields or ())


@pytest.mark.parametrize(("f", "lies_count"), [(1, 1), (2, 99)], ids=["asked again", "enough other reports"])
def test_a_key_is_recovered_although_it_vanishes_from_one_report(f: int, lies_count: int) -> None:
    cluster = cluster_of(f, shards=1)
    client, told = cluster.client(), list[m.Request]()
    for token in [put(client, "map", b"%03d" % i) for i in range(100)]:
        finish(client, token)

    def lie(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Report) and request.after and len(told) < lies_count:
            told.append(request)
            return m.ReportReply(reply.id, reply.clock_us, 0, [], False)
        return reply

    cluster.lies[1] = lie
    assert len(recovered(cluster, lambda page: None).slots.keys[base_slot("map")].fields) == 100
    assert len(told) == 1


@pytest.mark.parametrize(("count", "comes_back"), [(4, True), (5, False)])
def test_a_key_with_too_many_reported_siblings_is_not_recovered(
    monkeypatch: pytest.MonkeyPatch, count: int, comes_back: bool
) -> None:
    """A key with too many reported siblings is not recovered. All other keys are.

    Each sibling is compared with all others, and a liar may report every sibling that was ever certified.
    """
    cluster, client = filled(1)
    for i in range(count):
        slot = field_slot(base_slot("siblings"), key_of("w1").public + bytes((i,)) * 8)
        client.core.write(slot, PUT, b"", 0, i, b"")
        assert isinstance(finish(client, i), Written)
    monkeypatch.setattr(Siblings, "fields_max", 1)
    node = recovered(cluster, lambda page: None)
    assert (base_slot("siblings") in node.slots.keys) == comes_back
    assert {base_slot("map"), base_slot("set")} <= node.slots.keys.keys()


def test_a_liar_that_repeats_a_base_on_every_page_is_no_longer_asked() -> None:
    """If a liar repeats the key's base on every page, the node stops asking it."""
    cluster, _ = filled(100)

    def lie(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Report) and isinstance(reply, m.ReportReply) and request.after:
            base = cluster.nodes[1].slots.keys[base_slot("map")].base.entry()
            return m.ReportReply(reply.id, reply.clock_us, reply.floor_us, [base], True, True)
        return reply

    def reform_later(page: int) -> None:
        if cluster.now_us > reformed_us:  # Time passes only while the node asks nobody.
            cluster.lies.clear()

    cluster.lies[1], reformed_us = lie, cluster.now_us + 15 * S
    assert len(recovered(cluster, reform_later).slots.keys[base_slot("map")].fields) == 100
