"""Protocol 6: writers of fields whose key is deleted and begun again all the time, or is held up by a liar."""

from __future__ import annotations

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Written
from quorumcache.core.client.refusal import backoff_us
from tests.support.batches import Draft
from tests.support.cluster import Client
from tests.support.fields import base_slot, cluster_of, delete_key, generation, put, value_of
from tests.support.steps import finish

S = 1_000_000


def rounds_of(far: Client, token: object, between: object, *, rounds_max: int = 12) -> list[set[type]]:
    """Deliver the client's messages in rounds, 20 ms apart, until the operation ends.

    `between` is called before each round that brings a prepare to the nodes. Return the kinds of messages in each
    round, without commits.
    """
    rounds: list[set[type]] = []
    cluster = far.cluster
    while token not in far.outcomes:
        assert len(rounds) < rounds_max, rounds
        sent = far.take()
        if sent:
            rounds.append({type(request) for _, request in sent} - {m.Commit})
            if m.Prepare in rounds[-1]:
                between()  # type: ignore[operator]
        for node, request in sent:
            far.deliver(node, request)
        cluster.now_us += 20_000
        far.core.wake(cluster.now_us)
    return rounds


@pytest.mark.parametrize("f", [1, 2])
def test_a_field_write_counts_as_done_before_a_concurrent_deletion(f: int) -> None:
    """Protocol 6, overtaken: A write ends even if its key is deleted each time before its prepare arrives.

    The write counts as done just before the first deletion that was not complete when the write began.
    """
    cluster = cluster_of(f)
    far, near = cluster.client("w1"), cluster.client("w2")
    finish(near, put(near, "map", b"a"))
    under = generation(near, "map")
    token = put(far, "map", b"x", b"1")

    def delete_and_begin_anew() -> None:
        finish(near, delete_key(near, "map"))

    rounds = rounds_of(far, token, delete_and_begin_anew)
    outcome = far.outcomes[token]
    assert isinstance(outcome, Written)
    assert outcome.overtaken
    assert outcome.generation == under, "the generation must be the one that existed when the write began"
    assert rounds == [{m.ReadFull}, {m.Prepare}], "the refusals must be enough, without another read"
    assert value_of(near, "map") is None


def test_a_field_write_after_a_complete_deletion_goes_into_the_next_generation() -> None:
    """Protocol 6, overtaken: A deletion that was complete when a write began does not end the write.

    The client knew only the old generation. It writes the field in the next one.
    """
    cluster = cluster_of()
    client, other = cluster.client("w1"), cluster.client("w2")
    finish(client, put(client, "map", b"a"))
    finish(other, delete_key(other, "map"))
    outcome = finish(client, put(client, "map", b"x", b"1"))
    assert isinstance(outcome, Written)
    assert not outcome.overtaken
    assert value_of(other, "map") == {b"x": b"1"}


def test_a_field_adopts_the_generation_that_refusals_show() -> None:
    """Protocol 6, writer: A generation that more than f nodes show in their refusals is used without a read."""
    cluster = cluster_of()
    far, near = cluster.client("w1"), cluster.client("w2")
    finish(near, put(near, "map", b"a"))
    token = put(far, "map", b"x", b"1")
    begun: list[bytes] = []

    def begin_anew_once() -> None:
        if not begun:
            finish(near, delete_key(near, "map"))
            finish(near, put(near, "map", b"b", b"2"))
            begun.append(generation(near, "map"))

    rounds = rounds_of(far, token, begin_anew_once)
    outcome = far.outcomes[token]
    assert isinstance(outcome, Written)
    assert not outcome.overtaken
    assert outcome.generation == begun[0]
    assert rounds[1:3] == [{m.Prepare}, {m.Prepare}], "no read in between"
    assert value_of(near, "map") == {b"b": b"2", b"x": b"1"}


def test_a_generation_that_only_one_node_shows_is_not_adopted() -> None:
    """Protocol 6, writer: A generation that only one node shows is not used, even if its base is certified.

    The node may be a liar and the only one that has this base. Writing a field in that generation could replace the
    key's current generation, with all its fields.
    """
    cluster = cluster_of()
    client = cluster.client("w1")
    finish(client, put(client, "map", b"a"))
    under = generation(client, "map")
    cluster.now_us += S
    later = (
        Draft(cluster.configuration, "w2", nonce=99)
        .put(slot_bytes=base_slot("map"), value=b"", at_us=cluster.now_us)
        .entry()
    )

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Prepare):
            return m.PrepareReply(request.id, reply.clock_us, b"\0", b"", [m.Refusal(0, m.GENERATION, 0, later)])
        return reply

    cluster.lies[0] = lie
    cluster.down.add(3)  # Without node 3, the client needs the liar's answer.
    token = put(client, "map", b"x", b"1")
    client.run()
    cluster.advance(500_000)
    cluster.down.clear()
    assert isinstance(finish(client, token), Written)
    assert generation(client, "map") == under
    assert value_of(client, "map") == {b"a": b"", b"x": b"1"}


def switching_liar() -> object:
    """Return a liar that refuses all fields. It hides the key from every second read."""
    told: list[int] = []

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.ReadFull) and isinstance(reply, m.ReadFullReply):
            told.append(request.id)
            if len(set(told)) % 2:
                return m.ReadFullReply(request.id, reply.clock_us, [m.FullAnswer(None, 0) for _ in reply.answers])
        if isinstance(request, m.Prepare) and len(request.headers) == 1 and b"=" in request.headers[0][95:]:
            return m.PrepareReply(request.id, reply.clock_us, b"\0", b"", [m.Refusal(0, m.GENERATION, 1 << 40)])
        return reply

    return lie


def test_a_liar_that_shows_and_hides_a_key_in_turn_cannot_block_it() -> None:
    """Protocol 6, writer: A liar that shows a key to some reads and hides it from others cannot block the key.

    One correct node has evicted the key. If a read finds the key, no quorum accepts a field. If a read misses it, the
    nodes that have the key refuse a new generation. After three fifths of `op_time`, the writer ends the generation
    that it tried in vain.
    """
    cluster = cluster_of()
    other, client = cluster.client("w2"), cluster.client("w1")
    finish(other, put(other, "map", b"a"))
    cluster.now_us += 10 * S
    slots = cluster.nodes[0].slots
    slots.drop(base_slot("map"))
    cluster.lies[1] = switching_liar()  # type: ignore[assignment]
    for name in (b"x", b"y", b"z"):
        token = put(client, "map", name, b"1")
        assert isinstance(finish(client, token, 5 * S), Written)
    cluster.lies.clear()
    assert set(value_of(other, "map")) == {b"x", b"y", b"z"}  # type: ignore[call-overload]


def test_a_base_refused_as_busy_is_retried_within_a_tenth_of_op_time() -> None:
    """Protocol 6, prepare: A base that is refused as BUSY is tried again after at most a tenth of `op_time`."""
    configuration = cluster_of().configuration
    waits = [backoff_us(tries, configuration) for tries in range(20)]
    assert waits == sorted(waits)
    assert waits[-1] == configuration.op_time_us // 10
