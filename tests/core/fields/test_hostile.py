"""Keys with many fields (§6), with Byzantine writers and nodes, a bad network and bad luck."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import UNKNOWN, Failed, Found, Missed, Written
from quorumcache.core.client.pending_write import FieldWrite
from quorumcache.core.model import DELETE, PUT, Entry, header_expires_at, header_stamp
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import field_slot, generation_of
from quorumcache.core.types.siblings import SEEN_MAX, SIBLINGS_OF_WRITER_MAX, encode_seen
from tests.support.batches import Draft, passed_on
from tests.support.cluster import Client, Cluster, key_of
from tests.support.fields import base_slot, cluster_of, delete_key, generation, put, read, slot_at, value_of
from tests.support.steps import finish, is_quiet

S = 1_000_000


def commit_at(cluster: Cluster, nodes: tuple[int, ...], entry: Entry) -> None:
    """Bring a certified entry to these nodes only."""
    for node in nodes:
        cluster.nodes[node].handle(passed_on(entry, cluster.configuration), cluster.now_us)


def base_entry(
    cluster: Cluster, at_us: int, *, writer: str = "w2", kind: int = PUT, goes_on: bytes = b"", of: str = "map"
) -> Entry:
    """Return a base with its certificate, as if q nodes had promised it."""
    draft = Draft(cluster.configuration, writer, nonce=99)
    return draft.put(slot_bytes=base_slot(of), value=b"", kind=kind, at_us=at_us, metadata=goes_on).entry()


def field_entry(
    cluster: Cluster, at_us: int, generation: bytes, value: bytes = b"v", *, writer: str = "w2", name: bytes = b"x"
) -> Entry:
    draft = Draft(cluster.configuration, writer, nonce=99)
    return draft.put(slot_bytes=slot_at("map", name), value=value, at_us=at_us, metadata=generation).entry()


def evidence(cluster: Cluster) -> list[object]:
    return [proof for node in cluster.nodes.values() for proof in node.evidence]


def run_without_commits_to(client: Client, lagging: int) -> None:
    """Deliver all messages except commits to the node `lagging`."""
    for _ in range(100):
        for node, request in client.take():
            if node != lagging or not isinstance(request, m.Commit):
                client.deliver(node, request)


# --- stamps of correct writers ---


def test_a_field_never_takes_a_stamp_twice() -> None:
    """§5.7: Each write of a field has its own stamp, even if the key's generation is ahead of cluster time.

    Otherwise a correct writer would produce evidence against itself. Here a floor pushes the generation ahead.
    """
    cluster = cluster_of()
    for node in cluster.nodes.values():
        node.slots.floors.raise_plain(node.slots.shard(base_slot("map")), cluster.now_us + 900_000)
    client = cluster.client()
    assert isinstance(finish(client, put(client, "map", b"x", b"0")), Written)
    assert generation(client, "map")[:8] > cluster.now_us.to_bytes(8, "big")
    token = put(client, "map", b"y", b"1")
    run_without_commits_to(client, 3)
    assert isinstance(client.outcomes[token], Written)
    assert isinstance(finish(client, put(client, "map", b"y", b"2")), Written)
    assert not evidence(cluster)
    assert value_of(client, "map") == {b"x": b"0", b"y": b"2"}


def test_a_generation_ahead_of_a_writers_clock_does_not_spoil_its_batch() -> None:
    """The stamp of a field names the field's writer, even if the key's generation is ahead of that writer's clock.

    A field's stamp must not be below its generation. The writer cannot reuse the generation's stamp, because that stamp
    names another writer.
    """
    cluster = cluster_of()
    commit_at(cluster, (0, 1, 2, 3), base_entry(cluster, cluster.now_us + 500_000))
    client = cluster.client("w1")
    tokens = [put(client, "map", b"x", b"1"), client.write("k", b"beside it")]
    client.core.write(base_slot("map"), PUT, b"", cluster.now_us + 60 * S, "touch")
    tokens.append("touch")
    for token in tokens:
        assert isinstance(finish(client, token, S), Written)
    assert value_of(client, "map") == {b"x": b"1"}


def test_two_clients_of_one_writer_do_not_share_stamps() -> None:
    """Two clients of one writer never use the same stamp, even if a faster clock began the generation."""
    cluster = cluster_of()
    one, two = cluster.client("w1"), cluster.client("w1")
    cluster.now_us += 100_000
    put(one, "map", b"x", b"1")
    run_without_commits_to(one, 3)
    cluster.now_us -= 50_000
    assert isinstance(finish(two, put(two, "map", b"x", b"2")), Written)
    assert not evidence(cluster)
    assert value_of(one, "map") == {b"x": b"2"}


# --- how a write ends ---


def says(code: int, when: type[m.Request] = m.Commit) -> object:
    """Return a lie that answers each request of type `when`, a commit or a prepare, with `code` and without proof."""

    def lie(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, when) and isinstance(request, m.Commit):
            return m.CommitReply(request.id, reply.clock_us, bytes((code,)) * len(reply.codes), [])  # type: ignore[attr-defined]
        if isinstance(request, when) and isinstance(request, m.Prepare):
            refusals = [m.Refusal(i, code, reply.clock_us) for i in range(len(request.headers))]
            return m.PrepareReply(request.id, reply.clock_us, bytes(-(-len(refusals) // 8)), b"", refusals)
        return reply

    return lie


def test_a_committed_write_is_not_proposed_again_in_its_generation() -> None:
    """§4: After its commit was sent, a write is never proposed again under the same generation.

    Otherwise readers could see its value, then another one, then its value again. Here a liar and a node that evicted
    the key refuse the commit, although reads still find the generation.
    """
    cluster = cluster_of()
    client = cluster.client()
    finish(client, put(client, "map", b"a"))
    cluster.lies[0] = says(m.OTHER)  # type: ignore[assignment]
    token = put(client, "map", b"x", b"1")
    for _ in range(20):
        for node, request in client.take():
            if isinstance(request, m.Commit) and base_slot("map") in cluster.nodes[3].slots.keys:
                cluster.nodes[3].slots.drop(base_slot("map"))
            client.deliver(node, request)
    seen = set()
    while token not in client.outcomes:
        stored = cluster.nodes[1].slots.current.get(slot_at("map", b"x"))
        if stored is not None:
            seen.add((generation_of(stored.header), header_stamp(stored.header)))
        cluster.advance(100_000)
    assert len(seen) == len({of for of, _ in seen}) == 1
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.kind == "unknown"
    assert slot_at("map", b"a") in cluster.nodes[1].slots.current
    assert is_quiet(client)


def test_a_queued_delete_is_sent_even_if_a_touch_follows_it() -> None:
    """§4: If a deletion and a later new time to live queue up for one key, the deletion is sent.

    The new time to live must not keep the key alive.
    """
    cluster = cluster_of()
    client = cluster.client()
    finish(client, put(client, "map", b"a"))
    deleted = delete_key(client, "map")
    client.core.write(base_slot("map"), PUT, b"", cluster.now_us + 60 * S, "touch")
    assert isinstance(finish(client, deleted), Written)
    assert "touch" in client.outcomes
    assert value_of(client, "map") is None


def test_a_touch_is_written_although_it_replaces_one_whose_commit_was_lost() -> None:
    """§9: A change of epoch queues an open touch again, and the next one joins it. The old base confirms neither."""
    cluster = cluster_of()
    client = cluster.client()
    finish(client, put(client, "map", b"a"))
    lost = FieldWrite(base_slot("map"), PUT, b"", 0, b"", ["lost"], 0)
    lost.committed, end_us = generation(client, "map"), cluster.now_us + 60 * S
    client.core.enqueue(lost)
    client.core.write(base_slot("map"), PUT, b"", end_us, "touch")
    assert isinstance(finish(client, "touch"), Written)
    ends_us = [header_expires_at(node.slots.keys[base_slot("map")].base.header) for node in cluster.nodes.values()]
    assert ends_us.count(end_us) >= cluster.configuration.q


@pytest.mark.parametrize("returns", [True, False])
def test_a_touch_that_was_committed_does_not_end_as_an_uncertain_miss(returns: bool) -> None:
    """§6, writer 10: Callers report such a miss as "nothing was written". A change of epoch queues the touch again."""
    cluster = cluster_of()
    client = cluster.client()
    finish(client, put(client, "map", b"a"))
    touch = FieldWrite(base_slot("map"), PUT, b"", cluster.now_us + 60 * S, b"", ["touch"], 0)
    touch.committed = generation(client, "map")
    client.core.enqueue(touch)
    cluster.down = {2}
    cluster.start(3)
    cluster.advance(2 * S)
    cluster.down = set() if returns else {2}
    outcome = finish(client, "touch")
    assert isinstance(outcome, Written) if returns else isinstance(outcome, Failed) and outcome.kind == UNKNOWN


def test_a_delete_is_not_overtaken_by_a_base_that_continues_its_generation() -> None:
    """§4, write rule 3: A deletion is not done if the generation that it should delete still goes on.

    Only a liar shows the tombstones that overtake the deletion. The other nodes hold a base with a higher stamp that
    continues the generation.
    """
    cluster = cluster_of()
    client, other = cluster.client("w1"), cluster.client("w3")
    finish(other, put(other, "map", b"a"))
    before = generation(other, "map")
    cluster.now_us += S
    hidden = [base_entry(cluster, cluster.now_us + at_us, kind=DELETE) for at_us in (400_000, 800_000)]
    goes_on = base_entry(cluster, cluster.now_us + 900_000, goes_on=before)

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.Prepare) and hidden:
            shown = hidden.pop(0)
            proof = Entry(shown.header, b"", shown.certificate, shown.position, shown.path)
            return m.PrepareReply(request.id, reply.clock_us, b"\0", b"", [m.Refusal(0, m.STALE, 0, proof)])
        if isinstance(request, m.ReadFull):
            cluster.down.clear()
            commit_at(cluster, (1, 2, 3), goes_on)
            return None
        return reply

    cluster.lies[0] = lie
    cluster.down.add(3)
    token = delete_key(client, "map")
    outcome = finish(client, token)
    cluster.down.clear()
    cluster.lies.clear()
    assert isinstance(outcome, Failed) or value_of(client, "map") is None


# --- one liar among the nodes does not keep writes from ending ---


def test_a_liar_that_claims_another_generation_does_not_starve_a_writer() -> None:
    """§4, write rules 2 and 3: A writer raises its stamp above each certified entry, whatever a liar claims.

    A Byzantine writer keeps the field ahead of all clocks, and a liar claims another generation. Without a higher
    stamp, the writer would look for that generation until its time is over.
    """
    cluster = cluster_of()
    client = cluster.client()
    finish(client, put(client, "map", b"x", b"0"))
    under = generation(client, "map")
    cluster.lies[0] = says(m.GENERATION, m.Prepare)  # type: ignore[assignment]
    token = put(client, "map", b"x", b"1")
    for _ in range(60):
        commit_at(cluster, (1, 2, 3), field_entry(cluster, cluster.now_us + 900_000, under, b"bad"))
        client.run()
        cluster.advance(20_000)
    assert isinstance(client.outcomes.get(token), Written)


def test_two_clients_that_create_a_key_at_once_both_succeed_despite_a_liar() -> None:
    """§6: If two clients begin a key at once, one waits for the other, whatever f liars answer."""
    for code in (m.GENERATION, m.DENIED, m.STALE, m.BELOW_FLOOR):
        cluster = cluster_of()
        cluster.lies[0] = says(code, m.Prepare)  # type: ignore[assignment]
        one, two = cluster.client("w1"), cluster.client("w2")
        tokens = [(one, put(one, "map", b"1")), (two, put(two, "map", b"2"))]
        for step in range(400):
            for client, order in ((one, (1, 2, 3, 0)), (two, (3, 2, 1, 0))):
                for node, request in sorted(client.take(), key=lambda sent: order.index(sent[0])):
                    if step > 30 or not isinstance(request, m.Prepare) or node in order[:2]:
                        client.deliver(node, request)
            if all(token in client.outcomes for client, token in tokens):
                break
            cluster.now_us += 5_000
            one.core.wake(cluster.now_us)
            two.core.wake(cluster.now_us)
        for client, token in tokens:
            assert isinstance(finish(client, token), Written), (m.REFUSALS[code], client.outcomes[token])
        assert set(value_of(one, "map")) == {b"1", b"2"}  # type: ignore[call-overload]


def test_fields_go_on_when_their_base_runs_out_of_time() -> None:
    """The write of a base times out together with the first field that needs it. A later field still succeeds."""
    cluster = cluster_of()
    client = cluster.client()
    early = put(client, "map", b"early")
    cluster.down = {0, 1}
    client.run()
    cluster.advance(3 * S)
    late = put(client, "map", b"late")
    cluster.down = {0}
    held = lambda request, reply: None if isinstance(request, m.Prepare) else reply  # noqa: E731
    cluster.lies = {1: held}
    cluster.advance(2_500_000)
    cluster.lies.clear()
    assert isinstance(client.outcomes[early], Failed)
    assert isinstance(finish(client, late, S), Written)


def test_a_sibling_that_claims_to_have_seen_a_future_write_does_not_suppress_that_write() -> None:
    """Siblings: a Byzantine writer claims to have seen a future write of another client. That client can still write.

    Its next write is not refused, and does not count as replaced.
    """
    cluster = cluster_of()
    client = cluster.client("w1")
    owners = [key_of(writer).public for writer in ("w1", "w2", "w1")]
    slots = [field_slot(base_slot("siblings"), owner + bytes([n]) * 8) for n, owner in enumerate(owners)]
    client.core.write(slots[0], PUT, b"old", 0, "old")
    assert isinstance(finish(client, "old"), Written)
    under = generation(client, "siblings")
    author = under[8:]
    draft = Draft(cluster.configuration, "w2", nonce=99).put(
        slot_bytes=slots[1],
        value=b"bad",
        at_us=cluster.now_us + 500,
        metadata=under + encode_seen({author: cluster.now_us + 900_000}),
    )
    commit_at(cluster, (0, 1, 2, 3), draft.entry())
    found = read(client, base_slot("siblings"))
    assert isinstance(found, Found)
    kind = FIELD_TYPES["siblings"]
    seen = kind.seen_in(found.fields)  # type: ignore[attr-defined]
    client.core.write(slots[2], PUT, b"new", 0, "new", encode_seen(seen))
    assert isinstance(finish(client, "new", 2 * S), Written)
    assert value_of(client, "siblings") == [b"new"]


def test_a_base_is_not_begun_while_another_write_of_its_slot_is_about_to_be_sent() -> None:
    """§4: A client begins no base while another write of the same slot is about to be sent.

    Here a deletion waits behind a touch, which ends as a miss. So the deletion becomes ready at the moment when a field
    needs a base.
    """
    cluster = cluster_of()
    client = cluster.client()
    client.core.write(base_slot("map"), PUT, b"", cluster.now_us + 60 * S, "touch")
    field = put(client, "map", b"x")
    sent = client.take()
    deleted = delete_key(client, "map")
    for node, request in sent:
        client.deliver(node, request)
    assert isinstance(client.outcomes["touch"], Missed)
    assert isinstance(finish(client, field), Written)
    assert isinstance(finish(client, deleted), Written)
    assert is_quiet(client)


# --- tombstones and revoked writers ---


@pytest.mark.parametrize("late", [False, True], ids=["deletion-first", "deletion-last"])
def test_no_new_time_to_live_undoes_a_deletion(late: bool) -> None:
    """§6, rank: A new time to live never undoes a deletion, in whatever order the two arrive.

    A Byzantine writer got the new time to live certified by nodes that did not know of the deletion.
    """
    cluster = cluster_of()
    client = cluster.client("w1")
    finish(client, put(client, "map", b"a"))
    cluster.now_us += S
    tombstone = base_entry(cluster, cluster.now_us, kind=DELETE, writer="w3")
    revives = base_entry(cluster, cluster.now_us + 1000, goes_on=header_stamp(tombstone.header))
    field = field_entry(cluster, cluster.now_us + 2000, header_stamp(tombstone.header))
    entries = [revives, field, tombstone] if late else [tombstone, revives, field]
    for entry in entries:
        commit_at(cluster, (0, 1, 2, 3), entry)
    assert value_of(client, "map") is None
    for node in cluster.nodes.values():
        key = node.slots.keys[base_slot("map")]
        assert key.is_deleted
        assert not key.fields
        assert slot_at("map", b"x") not in node.slots.current


def test_a_hoarded_base_of_a_revoked_writer_hides_nothing() -> None:
    """§5.6 and §6: A revoked writer's tombstone, which only a liar shows, does not hide a key.

    The other nodes refuse the tombstone, so it can never be settled. Therefore it does not count as an answer.
    """
    cluster = cluster_of()
    client, other = cluster.client("w1"), cluster.client("w3")
    finish(other, put(other, "map", b"a"))
    cluster.now_us += S
    hoarded = base_entry(cluster, cluster.now_us, kind=DELETE)

    def shows(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Outline):
            return m.OutlineReply(request.id, reply.clock_us, hoarded, 0, [], b"")
        if isinstance(request, m.Read):
            return m.ReadReply(request.id, reply.clock_us, bytes(32) * len(request.slots), [b"", b""])
        return reply

    def knows(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Commit) and request.bundles[0].items[0].header == hoarded.header:
            return m.CommitReply(request.id, reply.clock_us, bytes((m.REVOKED,)), [])
        return reply

    cluster.lies = {0: shows, 1: knows, 2: knows, 3: knows}
    # The nodes differ, so the read has to ask for full answers.
    cluster.nodes[3].slots.put_back(slot_at("map", b"a"), None)
    assert value_of(client, "map") == {b"a": b""}


# --- siblings ---


def sibling_of(cluster: Cluster, under: bytes, owner: str, writer: str, number: int, seen: dict[bytes, int]) -> Draft:
    field = key_of(owner).public + number.to_bytes(8, "big")
    return Draft(cluster.configuration, writer, nonce=number).put(
        slot_bytes=field_slot(base_slot("siblings"), field),
        value=b"%d" % number,
        at_us=cluster.now_us + number,
        metadata=under + encode_seen(seen),
    )


def granted(cluster: Cluster, draft: Draft) -> bool:
    reply = cluster.nodes[0].handle(draft.prepare(), cluster.now_us)
    assert isinstance(reply, m.PrepareReply)
    return not reply.refusals


def test_a_writer_cannot_overwrite_another_writers_sibling() -> None:
    """§6, siblings: A writer may write only fields that begin with its own key.

    Otherwise a Byzantine writer could replace a value that it has not seen, just with a higher stamp.
    """
    cluster = cluster_of()
    client = cluster.client("w1")
    slot = field_slot(base_slot("siblings"), key_of("w1").public + bytes(8))
    client.core.write(slot, PUT, b"mine", 0, "mine")
    assert isinstance(finish(client, "mine"), Written)
    under = generation(client, "siblings")
    cluster.now_us += S
    assert not granted(cluster, sibling_of(cluster, under, "w1", "w2", 0, {}))
    assert granted(cluster, sibling_of(cluster, under, "w2", "w2", 0, {}))


def test_one_writer_does_not_fill_a_key_with_siblings() -> None:
    """§6, siblings: One writer gets only a part of a key's siblings, so that other writers have room.

    Otherwise a Byzantine writer could fill the key with siblings whose version vectors have the largest size.
    Nobody can replace those, because the replacement would need an even larger vector.
    """
    cluster = cluster_of()
    client = cluster.client("w1")
    client.core.write(field_slot(base_slot("siblings"), key_of("w1").public + bytes(8)), PUT, b"mine", 0, "mine")
    assert isinstance(finish(client, "mine"), Written)
    under = generation(client, "siblings")
    cluster.now_us += S
    full = {key_of("w3").public + n.to_bytes(8, "big"): 1 for n in range(SEEN_MAX)}
    for number in range(SIBLINGS_OF_WRITER_MAX):
        draft = sibling_of(cluster, under, "w2", "w2", number, full)
        assert granted(cluster, draft)
        commit_at(cluster, (0, 1, 2, 3), draft.entry())
    assert not granted(cluster, sibling_of(cluster, under, "w2", "w2", 1000, full))
    assert granted(cluster, sibling_of(cluster, under, "w3", "w3", 1001, {}))
    assert len(value_of(client, "siblings")) == 1 + SIBLINGS_OF_WRITER_MAX  # type: ignore[arg-type]
