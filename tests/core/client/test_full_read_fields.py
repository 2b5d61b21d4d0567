"""§6: full reads of keys with many fields, beside nodes that lie about them.

Each read ends after a limited number of requests, and finds the fields that a quorum holds.
"""

from collections.abc import Callable

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.fields import comparison as field_comparison
from quorumcache.core.client.outcome import Found, Missed, Outcome, Written
from quorumcache.core.types import digests
from tests.support.batches import Draft, passed_on
from tests.support.cluster import Client, Cluster
from tests.support.fields import base_slot, cluster_of, put, value_of
from tests.support.steps import finish, is_quiet

S = 1_000_000
Lie = Callable[[m.Request, m.Reply], m.Reply | None]


def large(count: int = 700) -> tuple[Cluster, Client]:
    """Return a cluster with a key that is too large for one reply, so nodes send its outline instead.

    The correct nodes 1 and 3 lack one field each, so no three nodes agree about the buckets of these two fields.
    """
    cluster = cluster_of()
    client = cluster.client()
    for at in range(0, count, 350):
        for token in [put(client, "map", b"%d" % i, b"old") for i in range(at, min(at + 350, count))]:
            assert isinstance(finish(client, token), Written)
    for name, node in ((b"0", 1), (b"1", 3)):
        cluster.down = {node}
        assert isinstance(finish(client, put(client, "map", name, b"new")), Written)
    cluster.down = set()
    return cluster, client


def settled(cluster: Cluster) -> Outcome:
    """Read the whole key in full with a client of its own, and return the outcome."""
    client = cluster.client("w3")
    client.core.read(base_slot("map"), "read", full=True)
    outcome = finish(client, "read")
    assert isinstance(outcome, Found | Missed)
    assert is_quiet(client)
    return outcome


def answers_fields(how: Callable[[m.Fields, m.FieldsReply], m.Reply | None]) -> Lie:
    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Fields) and isinstance(reply, m.FieldsReply):
            return how(request, reply)
        return reply

    return lie


def other(request: m.Fields, reply: m.FieldsReply) -> m.Reply:
    return m.FieldsReply(request.id, reply.clock_us, bytes(48), reply.digests, reply.entries, False)


def endless(request: m.Fields, reply: m.FieldsReply) -> m.Reply:
    return m.FieldsReply(request.id, reply.clock_us, reply.generation, reply.digests, reply.entries, True)


def cut(request: m.Fields, reply: m.FieldsReply) -> m.Reply:
    return m.FieldsReply(request.id, reply.clock_us, reply.generation, reply.digests[:-32], reply.entries, False)


def unknown(request: m.Fields, reply: m.FieldsReply) -> m.Reply:
    return m.FieldsReply(request.id, reply.clock_us, reply.generation, reply.digests + bytes(32), reply.entries, False)


@pytest.mark.parametrize("how", [other, endless, cut, unknown, lambda request, reply: None])
@pytest.mark.parametrize("outlined", [False, True], ids=["outlined", "misoutlined"])
def test_a_false_list_of_fields_neither_hides_the_key_nor_keeps_the_reader_busy(
    how: Callable[[m.Fields, m.FieldsReply], m.Reply | None], outlined: bool
) -> None:
    """§5.6: One liar cannot turn a read into a miss, unless a correct node's floor is above the key."""
    cluster, _ = large()
    listing = answers_fields(how)

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        if outlined and isinstance(reply, m.OutlineReply):
            return m.OutlineReply(reply.id, reply.clock_us, reply.base, 0, [], bytes(range(256)) * 33)
        return listing(request, reply)

    cluster.lies[0] = lie
    outcome = settled(cluster)
    assert isinstance(outcome, Found)
    assert outcome.fields is not None
    assert len(outcome.fields) == 700
    assert value_of(cluster.client("w2"), "map") == {b"%d" % i: b"new" if i < 2 else b"old" for i in range(700)}


def test_a_liar_that_changes_its_outline_during_a_listing_does_not_break_the_reader() -> None:
    """A liar that changes its outline during a listing does not break the reader.

    The liar first shows an old base, so the reader writes the current base back and asks again. The second outline
    shows a key with one field. Only then does the liar send the listing for its first outline.
    """
    cluster, _ = large()
    client = cluster.client("w3")
    held: list[m.Reply] = []
    shown: list[m.Entry] = []
    key = cluster.nodes[0].slots.keys[base_slot("map")]
    shown.append(key.base.entry())
    client.core.write(base_slot("map"), 0, b"", cluster.now_us + 60 * S, "touch")
    assert isinstance(finish(client, "touch"), Written)
    outlines = 0

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        nonlocal outlines
        if isinstance(request, m.Outline) and isinstance(reply, m.OutlineReply):
            outlines += 1
            if outlines == 1:
                return m.OutlineReply(request.id, reply.clock_us, shown[0], 0, [], reply.buckets)
            entry = next(iter(key.fields.values())).entry()
            return m.OutlineReply(request.id, reply.clock_us, key.base.entry(), 0, [entry], b"")
        if isinstance(request, m.Fields):
            held.append(reply)
            return None
        return reply

    cluster.lies[0] = lie
    client.core.read(base_slot("map"), "read", full=True)
    later: list[tuple[int, m.Request]] = []
    for _ in range(30):
        for node, request in client.take():
            if node == 0 and isinstance(request, m.Commit):
                later.append((node, request))
            else:
                client.deliver(node, request)
        if later:
            client.deliver(*later.pop())
        if outlines > 1:
            for reply in held:
                client.core.receive(0, reply, cluster.now_us)
    assert isinstance(finish(client, "read"), Found)


def test_a_late_answer_to_an_earlier_base_counts_for_nothing() -> None:
    """Late answers about an earlier base do not count.

    Here a higher base appears while the first one is written back.
    """
    cluster = cluster_of()
    client = cluster.client()
    assert isinstance(finish(client, put(client, "map", b"x", b"1")), Written)
    generation = cluster.nodes[1].slots.keys[base_slot("map")].generation

    def touch(at_us: int) -> m.Entry:
        draft = Draft(cluster.configuration, "w2", nonce=9)
        return draft.put(slot_bytes=base_slot("map"), value=b"", at_us=at_us, metadata=generation).entry()

    cluster.nodes[3].handle(passed_on(touch(cluster.now_us + 1000), cluster.configuration), cluster.now_us)
    client.core.read(base_slot("map"), "read", full=True)
    late: list[tuple[int, m.Request]] = []
    outlines = [sent for sent in client.take() if isinstance(sent[1], m.Outline)]
    for node, request in outlines[1:]:
        client.deliver(node, request)
    late += client.take()
    cluster.nodes[0].handle(passed_on(touch(cluster.now_us + 2000), cluster.configuration), cluster.now_us)
    client.deliver(*outlines[0])
    for node, request in [*client.take(), *late]:
        client.deliver(node, request)
    assert isinstance(finish(client, "read"), Found)


def test_a_node_is_asked_again_a_limited_number_of_times() -> None:
    """A client asks a node only a limited number of times, even if it always says that the generation has changed."""
    cluster, _ = large()
    cluster.down = {3}
    asked = 0

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        nonlocal asked
        asked += isinstance(request, m.Outline)
        return answers_fields(other)(request, reply)

    cluster.lies[0] = lie
    client = cluster.client("w3")
    client.core.read(base_slot("map"), "read", full=True)
    client.run()
    assert asked < 20
    cluster.down.clear()
    assert isinstance(finish(client, "read"), Found)


def test_a_full_read_takes_steps_in_proportion_to_what_it_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The work of a full read grows only in proportion to the number of fields.

    One node lacks most of the key, and a liar claims to lack it. The other two agree, but are no quorum. Missing fields
    are written back bucket by bucket. No answer makes the reader look at all fields again.
    """
    cluster = cluster_of()
    client = cluster.client()
    assert isinstance(finish(client, put(client, "map", b"first")), Written)
    cluster.down = {3}
    for at in range(0, 1500, 500):
        for token in [put(client, "map", b"%d" % i) for i in range(at, at + 500)]:
            assert isinstance(finish(client, token), Written)
    cluster.down = set()
    steps = 0

    def counted(slot: bytes) -> int:
        nonlocal steps
        steps += 1
        return digests.bucket_of(slot)

    monkeypatch.setattr(field_comparison, "bucket_of", counted)

    def lacks_all(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.OutlineReply):
            return m.OutlineReply(reply.id, reply.clock_us, reply.base, 0, [], b"")
        if isinstance(reply, m.ReadReply):
            return m.ReadReply(reply.id, reply.clock_us, b"x" * len(reply.digests), [b""] * len(reply.values))
        return reply

    cluster.lies[0] = lacks_all
    reader = cluster.client("w3")
    reader.core.read(base_slot("map"), "read", full=True)
    sent = 0
    for _ in range(100):
        out = reader.take()
        sent += len(out)
        for node, request in out:
            reader.deliver(node, request)
    outcome = finish(reader, "read")
    assert isinstance(outcome, Found)
    assert len(outcome.fields or ()) == 1501
    assert sent < 20 * 256
    assert steps < 60 * 1500
    assert len(cluster.nodes[3].slots.keys[base_slot("map")].fields) == 1501


def test_an_overtaken_view_does_not_replace_the_later_one() -> None:
    """Node 3 lacks the key at first. That answer arrives after the one with the base that the reader gave it."""
    cluster = cluster_of()
    writer, reader = cluster.client(), cluster.client("w3")
    cluster.down = {3}
    assert isinstance(finish(writer, put(writer, "map", b"field", b"value")), Written)
    cluster.down = set()
    cluster.lies[0] = lambda request, reply: (
        m.OutlineReply(request.id, reply.clock_us, None, 0, [], b"") if isinstance(request, m.Outline) else None
    )
    reader.core.read(base_slot("map"), "read", full=True)
    first = dict(reader.take())
    overtaken = cluster.answer(3, first.pop(3))
    for node, request in first.items():
        reader.deliver(node, request)
    for kind in (m.Commit, m.Outline):
        for node, request in reader.take():
            assert isinstance(request, kind)
            reader.deliver(node, request)
    reader.core.receive(3, overtaken, cluster.now_us)
    assert isinstance(finish(reader, "read"), Found)
