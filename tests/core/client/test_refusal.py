"""§4, write rules 2 and 3: how a writer reacts to each kind of refusal, and overtaken writes."""

from dataclasses import replace

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.failures import summary_of
from quorumcache.core.client.outcome import NO_PERMISSION, Failed, Written
from quorumcache.core.model import PUT, header_stamp, stamp_time
from tests.support import craft
from tests.support.cluster import START_US, Client, Cluster, configuration_of, key_of, slot
from tests.support.steps import S, finish, floor_liar, is_quiet, raise_floor, value_of

FS = pytest.mark.parametrize("f", [1, 2, 3])


@FS
def test_after_stale_the_next_stamp_is_above_the_proven_entry(f: int) -> None:
    cluster = Cluster(f)
    other, client = cluster.client("w2"), cluster.client("w1")
    cluster.now_us += 500_000
    other.set("a", b"theirs")
    cluster.now_us -= 400_000
    token = client.write("a", b"mine")
    outcome = finish(client, token)
    assert isinstance(outcome, Written)
    assert not outcome.overtaken
    assert stamp_time(outcome.stamp) == START_US + 500_002
    assert value_of(other, "a") == b"mine"


def test_a_stale_refusal_without_proof_is_ignored() -> None:
    """§4, write rule 2: A claim without proof is ignored."""
    cluster = Cluster()

    def lie(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Prepare):
            return m.PrepareReply(request.id, reply.clock_us, b"\x00", b"", [m.Refusal(0, m.STALE)])
        return reply

    cluster.lies[3] = lie
    client = cluster.client()
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert stamp_time(outcome.stamp) == START_US, "three nodes granted, so the liar must not matter"


@pytest.mark.parametrize("what", ["another slot", "a lower stamp", "no certificate"])
def test_a_stale_refusal_with_an_invalid_proof_counts_as_a_lie(what: str) -> None:
    cluster = Cluster()
    configuration = cluster.configuration
    crafted = craft.craft("b" if what == "another slot" else "a", START_US + (S if what != "a lower stamp" else -S))
    proof = craft.entry(configuration, crafted)
    if what == "no certificate":
        proof.certificate = craft.certificate(configuration, [craft.craft("a", START_US)])

    def lie(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Prepare):
            return m.PrepareReply(request.id, reply.clock_us, b"\x00", b"", [m.Refusal(0, m.STALE, 0, proof)])
        return reply

    cluster.lies[3] = lie
    raise_floor(cluster, 2, "a", START_US)  # Only two nodes grant, so the liar's answer is needed.
    client = cluster.client()
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert stamp_time(outcome.stamp) < START_US + S
    assert client.core.counts["lies_rejected"] >= 1


@FS
def test_the_next_stamp_is_just_above_the_floor_that_f_plus_1_nodes_claim(f: int) -> None:
    """§4, write rule 2: The next stamp is just above the (f+1)-th highest claimed floor."""
    cluster = Cluster(f)
    for node in range(f + 1):
        raise_floor(cluster, node, "a", START_US + 1000 + node)
    client = cluster.client()
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert stamp_time(outcome.stamp) == START_US + 1001, "the stamp must be above the lowest of the f+1 floors"


def test_one_liar_cannot_raise_the_first_retry_with_a_floor() -> None:
    cluster = Cluster()
    cluster.lies[3] = floor_liar(START_US + 2 * S)
    raise_floor(cluster, 2, "a", START_US + 50)
    client = cluster.client()
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert stamp_time(outcome.stamp) == START_US + 51, "the stamp must follow the second highest claim, not the liar's"


@pytest.mark.parametrize("claim_us", [2 * S, 3 * S, 3 * S + 1, 100 * S, (1 << 62) - START_US])
def test_a_high_floor_at_one_node_and_a_liar_delay_a_write_but_do_not_stop_it(claim_us: int) -> None:
    """§4, write rule 2: From the second attempt on, any floor up to cluster time + 3 `max_skew` is believed."""
    cluster = Cluster()
    cluster.lies[3] = floor_liar(START_US + claim_us)
    raise_floor(cluster, 2, "a", START_US + S)
    client = cluster.client()
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert stamp_time(outcome.stamp) <= START_US + 3 * S + 1
    assert client.core.counts["write_attempts"] <= 3, "§5.6: a write may need at most two more attempts"
    assert value_of(client, "a") == b"v"


def test_a_stamp_that_only_a_slow_clock_refuses_is_sent_again_despite_a_liar() -> None:
    """§4, write rule 2d: If only a slow clock refuses a stamp, the client sends the same stamp again.

    The client's cluster time may be wrong by one round trip. So its stamp may be slightly more than `max_skew` ahead of
    a correct node. A new stamp would be as far ahead, and each attempt would leave a promise at the other nodes until
    they answer BUSY.
    """
    cluster = Cluster()
    cluster.lies[3] = floor_liar(START_US + 100 * S)
    handle = cluster.nodes[0].handle
    cluster.nodes[0].handle = lambda request, now_us: handle(request, now_us - S)  # type: ignore[method-assign]
    client = cluster.client()
    for node in range(4):
        client.core.clock.report(node, START_US + 60 - (S if node == 0 else 0), cluster.now_us)
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert stamp_time(outcome.stamp) == START_US + 60
    assert client.core.counts["write_attempts"] == 1
    assert cluster.now_us < START_US + S // 10


def test_if_nodes_answer_only_ahead_the_client_waits_and_sends_the_same_bytes() -> None:
    """§4, write rule 2: If nodes only answer AHEAD, the client waits and sends the same bytes again."""
    cluster = Cluster()
    client = cluster.client()
    client.core.note_ahead(slot("a"), START_US + 1_500_000, START_US)
    token = client.write("a", b"v")
    first = client.take()
    for node, request in first:
        client.deliver(node, request)
    assert client.take() == []
    cluster.now_us += 500_002
    client.core.wake(cluster.now_us)
    assert client.take() == first
    assert isinstance(finish(client, token), Written)
    assert client.core.counts["write_attempts"] == 1


def test_busy_waits_longer_each_time_and_leaves_no_promises_behind() -> None:
    """§3, prepare rule 7: After BUSY, the client waits longer each time, and sends the same stamp again.

    Each new stamp would leave one more promise at the nodes that grant it, until these nodes answer BUSY too.
    """
    cluster = Cluster()
    client = cluster.client()
    asked_at: list[int] = []

    def busy(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Prepare) and cluster.now_us < START_US + 2 * S:
            asked_at.append(cluster.now_us)
            return m.PrepareReply(request.id, reply.clock_us, b"\x00", b"", [m.Refusal(0, m.BUSY)])
        return reply

    cluster.lies[2] = cluster.lies[3] = busy
    token = client.write("a", b"v")
    assert isinstance(finish(client, token), Written)
    gaps = [b - a for a, b in zip(asked_at[::2], asked_at[2::2], strict=False)]
    assert gaps == sorted(gaps)
    assert len(gaps) < 12
    assert client.core.counts["write_attempts"] == 1


@FS
def test_a_write_fails_if_f_plus_1_nodes_deny_it_but_not_if_f_do(f: int) -> None:
    """§4, write rule 2: f+1 nodes that answer DENIED fail a write, and f do not."""

    def deny(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Prepare):
            return m.PrepareReply(request.id, reply.clock_us, b"\x00", b"", [m.Refusal(0, m.DENIED, detail="no")])
        return reply

    cluster = Cluster(f)
    client = cluster.client()
    for node in range(f):
        cluster.lies[node] = deny
    assert isinstance(client.set("a", b"v"), Written)
    cluster.lies[f] = deny
    outcome = finish(client, client.write("a", b"w"))
    assert outcome == Failed(NO_PERMISSION, "no")
    assert is_quiet(client)


def test_one_denied_header_of_a_batch_leaves_the_others_alone() -> None:
    cluster = Cluster()
    client = cluster.client()
    good = client.write("a", b"v")
    bad = ("write", "bad")
    client.core.write(slot("b"), PUT, b"v", 0, bad, b"metadata that a register must not have")
    assert isinstance(finish(client, good), Written)
    outcome = client.outcomes[bad]
    assert isinstance(outcome, Failed)
    assert outcome.kind == NO_PERMISSION


def test_one_refusal_with_proof_and_one_silent_node_end_with_the_grace_time() -> None:
    """§11: If one node refuses with proof and another is silent, the next attempt follows after the grace time.

    There are neither q grants nor more than f refusals, so the writer would otherwise wait for ever.
    """
    cluster = Cluster()
    raise_floor(cluster, 2, "a", START_US + 10)
    cluster.down = {3}
    client = cluster.client()
    token = client.write("a", b"v")
    client.run()
    cluster.advance(199_999)
    assert client.core.counts["write_attempts"] == 1
    cluster.advance(2)
    assert client.core.counts["write_attempts"] == 2
    assert isinstance(finish(client, token), Written)


def overtake(cluster: Cluster, client: Client, rival: Client) -> object:
    """Start a write of `client`, and let `rival` write first before each of two attempts. Return the write's token."""
    token = client.write("a", b"mine")
    for wait_us in (400_000, 400_000):
        prepares = client.take()
        cluster.now_us += wait_us
        assert isinstance(rival.set("a", b"theirs"), Written)
        for node, request in prepares:
            client.deliver(node, request)
        client.core.wake(cluster.now_us)
    return token


def test_a_write_overtaken_twice_completes_the_other_entry_and_is_ordered_before_it() -> None:
    """§4, write rule 3: A write that is overtaken twice completes the other entry and ends just before it.

    Otherwise a writer 100 ms away would get STALE for ever against a writer 2 ms away (§11).
    """
    cluster = Cluster()
    client, rival = cluster.client("w1"), cluster.client("w2")
    token = overtake(cluster, client, rival)
    outcome = finish(client, token)
    assert isinstance(outcome, Written)
    assert outcome.overtaken
    assert value_of(client, "a") == b"theirs"
    assert is_quiet(client)


def test_a_write_refused_once_is_not_overtaken_yet() -> None:
    """§4, write rule 3: A write that was refused only once is not overtaken.

    The other entry may have been complete before the write began.
    """
    cluster = Cluster()
    client, rival = cluster.client("w1"), cluster.client("w2")
    cluster.now_us += 100
    rival.set("a", b"theirs")
    cluster.now_us -= 100
    outcome = finish(client, client.write("a", b"mine"))
    assert isinstance(outcome, Written)
    assert not outcome.overtaken


@pytest.mark.parametrize("why", ["value not to be had", "revoked"])
def test_an_overtaken_write_retries_if_the_other_entry_cannot_be_completed(why: str) -> None:
    """§4, write rule 3: If the other entry cannot be read, or is refused as REVOKED, the writer tries again."""
    cluster = Cluster()
    client, rival = cluster.client("w1"), cluster.client("w2")
    token = overtake(cluster, client, rival)

    def hide(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.ReadFull) and why == "value not to be had":
            return m.ReadFullReply(request.id, reply.clock_us, [m.FullAnswer(None, 0)])
        if isinstance(request, m.Commit) and why == "revoked" and request.bundles[0].certificate.writer != own:
            return m.CommitReply(request.id, reply.clock_us, bytes((m.REVOKED,)), [])
        return reply

    own = key_of("w1").public
    cluster.lies = dict.fromkeys(range(4), hide)
    outcome = finish(client, token)
    assert isinstance(outcome, Written)
    assert not outcome.overtaken
    cluster.lies = {}
    assert value_of(client, "a") == b"mine"


def test_a_client_changes_its_nonce_if_it_cannot_remember_all_stamps_ahead_of_its_clock() -> None:
    cluster = Cluster()
    client = cluster.client()
    nonce = client.core.nonce
    for i in range(4096):
        client.core.note_ahead(slot(f"k{i}"), START_US + S, START_US)
    assert client.core.nonce == nonce
    client.core.note_ahead(slot("one more"), START_US + S, START_US)
    assert client.core.nonce != nonce
    assert len(client.core._ahead) <= 4096


def test_new_attempts_have_new_salts_and_stamps() -> None:
    """§11: Each attempt has its own salt and stamp.

    With the same salt, a liar that collects the missing grants could commit the first attempt too.
    """
    cluster = Cluster()
    raise_floor(cluster, 2, "a", START_US + 10)
    raise_floor(cluster, 3, "a", START_US + 10)
    client = cluster.client()
    client.write("a", b"v")
    first = client.take()
    for node, request in first:
        client.deliver(node, request)
    client.core.wake(cluster.now_us)
    second = client.take()
    headers = [request.headers[0] for _, request in (first[0], second[0]) if isinstance(request, m.Prepare)]
    assert headers[0][51:83] != headers[1][51:83], "another salt must give another value hash"
    assert header_stamp(headers[0]) < header_stamp(headers[1])


def test_f_denials_do_not_fail_a_write_that_other_nodes_refuse_for_other_reasons() -> None:
    """§4, write rule 2: f nodes that answer DENIED do not fail a write that others refuse for other reasons."""
    cluster = Cluster()
    raise_floor(cluster, 2, "a", START_US + 10)

    def deny(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Prepare):
            return m.PrepareReply(request.id, reply.clock_us, b"\x00", b"", [m.Refusal(0, m.DENIED, detail="no")])
        return reply

    cluster.lies[3] = deny
    client = cluster.client()
    assert isinstance(finish(client, client.write("a", b"v")), Written)


def test_a_floor_that_no_correct_node_could_have_is_not_believed_however_often_it_is_claimed() -> None:
    """§4, write rule 2: A claimed floor above cluster time + 3 `max_skew` is never believed."""
    cluster = Cluster()
    raise_floor(cluster, 2, "a", START_US + S)
    low, high = floor_liar(START_US), floor_liar(START_US + 100 * S)
    client = cluster.client()
    cluster.lies[3] = lambda request, reply: (low if client.core.counts["write_attempts"] == 1 else high)(
        request, reply
    )
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert client.core.counts["write_attempts"] == 3, "§5.6: a write may need at most two more attempts"
    assert stamp_time(outcome.stamp) == START_US + S + 1


@pytest.mark.parametrize("fast_us", [0, 300_000])
def test_a_liar_does_not_make_a_write_that_is_ahead_try_one_stamp_after_another(fast_us: int) -> None:
    """If correct nodes refuse a stamp only as AHEAD, the client sends the same bytes again, whatever a liar claims.

    Each other stamp would leave a promise at nodes with fast clocks.
    """
    cluster = Cluster()
    cluster.lies[3] = floor_liar(START_US + 100 * S)
    answer = cluster.nodes[0].handle
    cluster.nodes[0].handle = lambda request, now_us: answer(request, now_us + fast_us)  # type: ignore[method-assign]
    client = cluster.client()
    client.set("warm", b"up")
    client.core.note_ahead(slot("a"), START_US + S + 200_000, START_US)
    before = client.core.counts["write_attempts"]
    outcome = finish(client, client.write("a", b"v"))
    assert isinstance(outcome, Written)
    assert client.core.counts["write_attempts"] == before + 1


def test_a_write_is_not_overtaken_if_the_first_answers_showed_a_higher_stamp() -> None:
    """§4, write rule 3: An attempt whose stamp is not above the write's bound cannot be overtaken.

    Here a node's high floor in the first answers raises the bound. An entry below that floor may have been complete
    before the write began, so the write must not count as done before that entry.
    """
    cluster = Cluster()
    cluster.down = {3}
    configuration = cluster.configuration

    def plant(offset_us: int) -> None:
        entry = craft.entry(configuration, craft.craft("a", START_US + offset_us, b"theirs", writer="w2"))
        cluster.nodes[0].handle(craft.commit(configuration, entry), cluster.now_us)

    plant(10)
    raise_floor(cluster, 2, "a", START_US + 1000)
    client = cluster.client()
    token = client.write("a", b"mine")
    for offset_us in (20, 30):
        for node, request in client.take():
            client.deliver(node, request)
        cluster.now_us += 250_000 if offset_us == 20 else 0
        plant(offset_us)
        client.core.wake(cluster.now_us)
    outcome = finish(client, token)
    assert isinstance(outcome, Written)
    assert not outcome.overtaken


def test_an_error_names_the_nodes_that_refused() -> None:
    """An error names the nodes that refused, not their indices, because indices change with the configuration."""
    configuration = configuration_of(1)
    nodes = tuple(replace(node, name=f"old-{node.index + 3}") for node in configuration.nodes)
    text = summary_of({0: m.Refusal(0, m.FULL, detail="its disk")}, 4, replace(configuration, nodes=nodes))
    assert text == "4 of 4 nodes answered, but old-3 has no room (its disk)"
