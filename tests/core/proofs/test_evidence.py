"""§5.7 and §16: proofs of misbehaviour, and why correct nodes and writers never form one."""

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.core import messages as m
from quorumcache.core.client.clock import STAMP_STEP_US
from quorumcache.core.client.outcome import Written
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import DELETE, PUT, TIME_US_MAX, Malformed, header_slot, slot_of
from quorumcache.core.node.handlers import misbehaviour
from quorumcache.core.node.node import Node
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.evidence import (
    DoubleGrant,
    Equivocation,
    GrantedHeader,
    Retraction,
    SignedHeader,
    Witnessed,
    challenge_after,
    proves,
    retracts,
    witness_string,
)
from quorumcache.wire.keys import verify
from tests.support.batches import SECOND_US, Alone, Draft
from tests.support.cluster import START_US, Cluster, configuration_of, key_of, slot
from tests.support.steps import finish

CONFIGURATION = configuration_of()
OTHERS = (1, 2, 3)
CHAIN = Verifier(verify, [CONFIGURATION])


def convicted(node: Node) -> list[tuple[str, bytes]]:
    """Return whom the node's evidence convicts. A verifier that knows nothing of the node checks each proof."""
    verdicts = [proves(proof, Verifier(verify, [node.configuration])) for proof in node.evidence]
    return sorted((verdict.role, verdict.key) for verdict in verdicts)


W1 = ("writer", key_of("w1").public)


# --- who notices ---


def test_a_node_grants_the_current_header_again_only_if_it_granted_it_before() -> None:
    """§3, prepare rule 2: A node grants the current header again only if it granted that header before.

    Otherwise an equivocating writer could make a correct node sign a proof against itself. The node promises D'. Then
    it receives D, which the others certified under the same stamp, and is asked to grant D.
    """
    alone = Alone()
    assert alone.grants(alone.draft().put("k", b"D'"))
    agreed = alone.draft().put("k", b"D")
    assert alone.codes(agreed.commit(nodes=OTHERS)) == ["OK"]
    refusal = alone.refusal(agreed)
    assert refusal.code == m.STALE
    assert refusal.proof is not None
    assert convicted(alone.node) == [W1]


def test_the_current_header_is_granted_again_if_its_certificate_has_the_nodes_grant() -> None:
    """§3, prepare rule 2: A node grants the current header again if its certificate has the node's grant."""
    alone = Alone()
    draft = alone.draft().put("k", b"D")
    assert alone.grants(draft)
    assert alone.commit(draft) == ["OK"]
    assert alone.grants(draft)
    assert not alone.node.evidence


def test_a_current_field_is_granted_again_only_if_this_node_granted_it() -> None:
    """§6: Prepare rule 2 holds for keys with fields too. A node without a grant in the certificate refuses."""
    space = NamespaceInfo("maps", "map", "quorum", ("*",), 1 << 20, 0)
    configuration = configuration_of(namespaces=(space,))
    alone = Alone(configuration)
    base = Draft(configuration).put(value=b"", slot_bytes=slot_of(b"maps", b"k"))
    assert alone.codes(base.commit(nodes=OTHERS)) == ["OK"]
    assert alone.refusal(base).code == m.STALE


def test_a_promise_under_the_stamp_of_a_current_entry_convicts() -> None:
    """§3, prepare rule 2: A second header under the current stamp is refused, and convicts its writer."""
    alone = Alone()
    assert alone.commit(alone.draft().put("k", b"one")) == ["OK"]
    assert alone.refusal(alone.draft().put("k", b"two")).code == m.STALE
    assert convicted(alone.node) == [W1]


def test_a_certified_entry_under_the_stamp_of_a_promise_convicts() -> None:
    """§16: A commit convicts the writer if the node has promised another header under the same stamp."""
    alone = Alone()
    assert alone.grants(alone.draft().put("k", b"one"))
    assert alone.codes(alone.draft().put("k", b"two").commit(nodes=OTHERS)) == ["OK"]
    assert convicted(alone.node) == [W1]


def test_two_certified_entries_under_one_stamp_convict_all_who_granted_both() -> None:
    """§16: Two certificates under one stamp convict the writer and each node that granted both."""
    alone = Alone()
    assert alone.codes(alone.draft().put("k", b"one").commit(nodes=(1, 2, 3))) == ["OK"]
    assert alone.codes(alone.draft().put("k", b"two").commit(nodes=(1, 2, 3))) == ["OK"]
    nodes = [("node", key_of(f"node {i}").public) for i in (1, 2, 3)]
    assert convicted(alone.node) == sorted([W1, *nodes])


def test_a_node_keeps_one_proof_for_each_convicted_key() -> None:
    """A node keeps one proof for each convicted key."""
    alone = Alone()
    for i in range(5):
        assert alone.grants(alone.draft().put(f"k{i}", b"one"))
        assert alone.codes(alone.draft().put(f"k{i}", b"two").commit(nodes=OTHERS)) == ["OK"]
    assert len(alone.node.evidence) == 1


def test_a_node_hands_proofs_to_those_who_may_read_the_slot_they_are_about() -> None:
    """§16: Only nodes and clients that may read the slot get a proof, because the proof names a key."""
    closed = NamespaceInfo("test", "register", "quorum", ("*",), readers=("w2",))
    alone = Alone(configuration_of(namespaces=(closed,)))
    assert alone.grants(alone.draft().put("k", b"one"))
    alone.prepare(alone.draft().put("k", b"two"))
    for client, count in ((b"", 0), (key_of("w3").public, 0), (key_of("w2").public, 1), (key_of("node 2").public, 1)):
        reply = alone.node.handle(m.Evidence(1, alone.configuration.digest), alone.now_us, client)
        assert isinstance(reply, m.EvidenceReply)
        assert (len(reply.proofs), reply.next) == (count, 0)


def test_proofs_come_page_by_page() -> None:
    """A node sends its proofs in pages."""
    alone = Alone()
    assert alone.grants(alone.draft().put("k", b"one"))
    alone.prepare(alone.draft().put("k", b"two"))
    alone.node.evidence *= m.EVIDENCE_PROOFS_MAX + 3
    found, first = 0, 0
    for _ in range(2):
        reply = alone.node.handle(m.Evidence(1, alone.configuration.digest, first), alone.now_us)
        assert isinstance(reply, m.EvidenceReply)
        found, first = found + len(reply.proofs), reply.next
    assert (found, first) == (m.EVIDENCE_PROOFS_MAX + 3, 0)


def test_a_client_keeps_the_proof_from_two_certified_entries_under_one_stamp() -> None:
    """§16: A client keeps the proofs that two certified entries under one stamp give.

    This takes more than f liars.
    """
    cluster = Cluster()
    one, two = (Draft(cluster.configuration).put("k", value).entry(nodes=OTHERS) for value in (b"one", b"two"))
    for index in OTHERS:

        def lie(request: m.Request, reply: m.Reply, index: int = index) -> m.Reply:
            if isinstance(request, m.ReadFull):
                return m.ReadFullReply(reply.id, reply.clock_us, [m.FullAnswer(two if index == 1 else one, 0)])
            if isinstance(request, m.Read):
                return m.ReadReply(reply.id, reply.clock_us, bytes([index]) * 32, [])
            return reply

        cluster.lies[index] = lie
    client = cluster.client("w2")
    token = client.read("k")
    finish(client, token)
    proofs = [proves(proof, CHAIN) for proof in client.core.evidence.values()]
    assert sorted((v.role, v.key) for v in proofs) == sorted(
        [W1, *(("node", key_of(f"node {i}").public) for i in OTHERS)]
    )


# --- what convicts, and what does not ---


def granted(draft: Draft, node: int = 1, **changes: object) -> GrantedHeader:
    grant = draft.grant(node)
    entry = draft.entry(0)
    made = GrantedHeader(
        draft.headers[0], draft.group, len(draft.headers), 0, entry.path, grant.bitmap, grant.signature
    )
    return msgspec.structs.replace(made, **changes)


ONE, TWO = Draft(CONFIGURATION).put("k", b"one"), Draft(CONFIGURATION).put("k", b"two").put("l")
NODE = key_of("node 1").public


def test_two_grants_of_a_node_for_two_headers_under_one_stamp_convict_it() -> None:
    """§5.7: Two grants of a node for different headers under one stamp convict the node."""
    verdict = proves(DoubleGrant(CONFIGURATION.digest, NODE, granted(ONE), granted(TWO)), CHAIN)
    assert (verdict.role, verdict.key, verdict.slot) == ("node", NODE, slot("k"))


@pytest.mark.parametrize(
    "second",
    [
        granted(ONE),
        granted(TWO, node=2),
        granted(TWO, bitmap=b"\x02"),
        granted(TWO, bitmap=b"\x07"),
        granted(TWO, bitmap=b""),
        granted(TWO, position=1),
        granted(TWO, position=-1),
        granted(TWO, count=1 << 40),
        granted(TWO, signature=bytes(64)),
        granted(TWO, group=bytes(16)),
        granted(Draft(CONFIGURATION).put("k", b"two", at_us=START_US + 1)),
        granted(Draft(CONFIGURATION, nonce=1).put("k", b"two")),
        granted(Draft(CONFIGURATION, "w2").put("k", b"two")),
    ],
)
def test_only_two_valid_conflicting_grants_convict_a_node(second: GrantedHeader) -> None:
    with pytest.raises(Malformed):
        proves(DoubleGrant(CONFIGURATION.digest, NODE, granted(ONE), second), CHAIN)


def test_a_writers_key_cannot_be_convicted_as_a_node() -> None:
    with pytest.raises(Malformed, match="no node"):
        proves(DoubleGrant(CONFIGURATION.digest, key_of("w1").public, granted(ONE), granted(TWO)), CHAIN)


def witnessed(header: bytes, floor_us: int = 0, after: Witnessed | None = None, **changes: object) -> Witnessed:
    """Return a signed answer of node 1 about the key "k".

    If `after` is given, the answer is provably later than that one.
    """
    challenge = bytes(32) if after is None else challenge_after(CONFIGURATION.digest, after)
    made = Witnessed(b"i" * 16, challenge, START_US, floor_us, slot("k"), header, b"")
    made = msgspec.structs.replace(made, **changes)
    return msgspec.structs.replace(made, signature=key_of("node 1").sign(witness_string(CONFIGURATION.digest, made)))


def put(at_us: int, value: bytes = b"v") -> bytes:
    return Draft(CONFIGURATION).put("k", value, at_us=at_us).headers[0]


NEW, OLD, OTHER = put(START_US), put(START_US - 1), put(START_US, b"other")


def retraction(first: Witnessed, second: Witnessed) -> Retraction:
    return Retraction(CONFIGURATION.digest, NODE, first, second)


@pytest.mark.parametrize(
    ("header", "floor_us", "how"),
    [
        (OLD, 0, "older"),
        (OTHER, 0, "another"),
        (b"", START_US - 1, "gone"),
        (b"", 0, "gone"),
    ],
)
def test_signed_answers_that_take_back_earlier_ones_convict(header: bytes, floor_us: int, how: str) -> None:
    """§16: Two signed answers of a node convict it if the second takes back what the first says."""
    first = witnessed(NEW)
    verdict = proves(retraction(first, witnessed(header, floor_us, first)), CHAIN)
    assert verdict.key == NODE
    assert how in verdict.offence


def test_a_floor_that_falls_convicts() -> None:
    first = witnessed(b"", START_US)
    assert "floor" in proves(retraction(first, witnessed(b"", START_US - 1, first)), CHAIN).offence


@pytest.mark.parametrize(
    "second",
    [
        witnessed(NEW, 0, witnessed(NEW)),
        witnessed(put(START_US + 1), 0, witnessed(NEW)),
        witnessed(b"", START_US, witnessed(NEW)),
        witnessed(OLD),
        witnessed(OLD, 0, witnessed(NEW), incarnation=b"j" * 16),
        witnessed(OLD, 0, witnessed(NEW), slot=slot("l")),
        witnessed(b"", 0, witnessed(NEW), slot=slot("l")),
        msgspec.structs.replace(witnessed(OLD, 0, witnessed(NEW)), clock_us=1),
        msgspec.structs.replace(witnessed(OLD, 0, witnessed(NEW)), signature=b""),
        witnessed(OLD, 0, witnessed(NEW), challenge=b""),
    ],
)
def test_signed_answers_that_take_nothing_back_convict_nobody(second: Witnessed) -> None:
    """Two signed answers convict nobody if the second agrees with the first, or is not provably later."""
    with pytest.raises(Malformed):
        proves(retraction(witnessed(NEW), second), CHAIN)


def test_signed_answers_about_a_field_convict_nobody() -> None:
    field = slot_of(b"test", b"k", b"f")
    first = witnessed(b"", START_US, slot=field)
    with pytest.raises(Malformed):
        proves(retraction(first, witnessed(b"", 0, first, slot=field)), CHAIN)


# --- correct nodes and writers form no proof ---

STEP = st.tuples(st.integers(0, 9), st.integers(0, 3), st.integers(0, 1), st.integers(-3, 3))


@settings(max_examples=150, deadline=None, derandomize=True, database=None)
@given(steps=st.lists(STEP, min_size=4, max_size=40))
def test_no_schedule_makes_a_correct_node_sign_a_proof_against_itself(steps: list[tuple[int, int, int, int]]) -> None:
    """§5.7 and §16: No order of events makes a correct node sign a proof against itself.

    A writer equivocates, and all other nodes certify whatever it wants. Entries are evicted, promises age out, the node
    restarts without state, and its clock jumps while it runs.
    """
    alone = Alone(CONFIGURATION)
    grants: dict[bytes, bytes] = {}
    before: Witnessed | None = None
    incarnation = 0
    for what, stamp, value, jump in steps:
        draft = alone.draft().put("k", b"v%d" % value, at_us=START_US + stamp * SECOND_US // 2)
        node, now_us = alone.node, alone.now_us
        if what < 4:
            reply = node.handle(draft.prepare(), now_us)
            assert isinstance(reply, m.PrepareReply)
            if reply.bitmap == b"\1":
                assert grants.setdefault(draft.headers[0][3:51], draft.headers[0]) == draft.headers[0]
        elif what < 7:
            node.handle(draft.commit(nodes=OTHERS), now_us)
        elif what == 7 and slot("k") in node.slots.current:
            node.slots.drop(slot("k"))
        elif what == 8:
            # While the node runs, its clock may jump in either direction.
            alone.now_us += jump * 4 * SECOND_US
            node.tick(alone.now_us)
        elif what == 9 and jump == 3:
            # Across a start, the clock does not run backwards (§1).
            incarnation, before = incarnation + 1, None
            alone.now_us = now_us = max(START_US + 2 * SECOND_US, now_us)
            alone.node = node = Node(
                CONFIGURATION, 0, key_of("node 0").sign, Verifier(verify, [CONFIGURATION]), started_us=now_us
            )
        now = misbehaviour.statement_of(node, slot("k"), bytes(32), now_us)
        if before is not None:
            assert retracts(before, now) == ""
        before = now
    assert all(role == "writer" or key != node.key for role, key in convicted(alone.node))


def test_the_schedules_above_can_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test above fails if the rule that it checks is broken."""
    monkeypatch.setattr(misbehaviour, "has_granted", lambda node, stored: True)
    schedule = test_no_schedule_makes_a_correct_node_sign_a_proof_against_itself.hypothesis.inner_test  # type: ignore[attr-defined]
    with pytest.raises(AssertionError):
        schedule([(0, 0, 0, 0), (4, 0, 1, 0), (0, 0, 1, 0)])


class Intents:
    """Collects the headers for which clients ask promises. It fails if a slot gets two headers under one stamp."""

    def __init__(self) -> None:
        self.seen: dict[bytes, bytes] = {}

    def __call__(self, request: m.Request) -> None:
        for header in request.headers if isinstance(request, m.Prepare) else ():
            assert self.seen.setdefault(header[3:51] + header_slot(header), header) == header, (
                "two headers under one stamp"
            )


@pytest.mark.parametrize("seed", range(12))
def test_a_writer_signs_one_header_for_each_stamp_whatever_nodes_answer(seed: int) -> None:
    """§5.7: A writer signs only one header for each stamp, whatever the nodes answer.

    Some nodes, or even all, lie about floors, clocks and refusals. Two clients use the same key.
    """
    rng = random.Random(seed)
    cluster = Cluster()
    intents = Intents()

    def lie(request: m.Request, reply: m.Reply) -> m.Reply | None:
        intents(request)
        reply = msgspec.structs.replace(reply, clock_us=reply.clock_us + rng.choice((0, 0, 0, -3, 3)) * SECOND_US)
        if isinstance(request, m.Prepare) and rng.random() < 0.5:
            count = len(request.headers)
            code = rng.choice((m.BELOW_FLOOR, m.AHEAD, m.BUSY, m.STALE))
            times = (0, START_US, cluster.now_us + rng.randrange(9 * SECOND_US), TIME_US_MAX - 1, TIME_US_MAX)
            refusals = [m.Refusal(i, code, rng.choice(times)) for i in range(count)]
            return m.PrepareReply(request.id, reply.clock_us, bytes((count + 7) // 8), b"", refusals)
        return None if rng.random() < 0.1 else reply

    for index in range(rng.randrange(1, 5)):
        cluster.lies[index] = lie
    for index in range(4):
        cluster.lies.setdefault(index, lambda request, reply: (intents(request), reply)[1])
    clients = [cluster.client("w1"), cluster.client("w1"), cluster.client("w2")]
    for _ in range(20):
        client = rng.choice(clients)
        for key in rng.sample("abc", rng.randrange(1, 4)):
            client.core.write(slot(key), PUT, rng.randbytes(4), 0, object())
        client.run()
        cluster.advance(rng.choice((0, 1, 20_000, SECOND_US)))
    cluster.advance(20 * SECOND_US)
    assert len(intents.seen) >= 20


def test_no_stamp_is_used_twice_if_a_client_forgets_a_slots_stamp_time_within_a_batch() -> None:
    """§4: A client never uses a stamp twice, even if it forgets the stamp time of a slot within a batch.

    The client remembers the last stamp time of only a few slots. Here it has used time T for slot x, and cluster time
    is now T too. The next batch writes slots a and x. To make room for a, the client forgets that x has used T. It must
    still give x a time later than T.
    """
    cluster, intents = Cluster(), Intents()
    client = cluster.client("w1")
    assert isinstance(finish(client, client.write("a", b"1")), Written)
    core, now_us = client.core, cluster.now_us
    core.ahead_max = 2
    then_us = now_us + 1_000

    def propose(keys: str, at_us: int) -> list[int]:
        for key in keys:
            core.write(slot(key), PUT, b"x", 0, object())
        core.flush(at_us)
        sent = [request for _, request in core.outbox if isinstance(request, m.Prepare)]
        core.outbox.clear()
        for request in sent:
            intents(request)
        core.finish_write(core._in_flight[slot("x")], Written(b""))
        return [int.from_bytes(header[3:11], "big") for request in sent for header in request.headers]

    assert core.clock.offset_us == 0
    core.note_ahead(slot("x"), then_us - STAMP_STEP_US, now_us)
    assert propose("x", now_us) == [then_us]
    core.note_ahead(slot("a"), then_us + 5, now_us)
    assert propose("ax", then_us) == [then_us + 5 + STAMP_STEP_US, then_us + STAMP_STEP_US]


def test_at_the_end_of_time_stamps_still_differ() -> None:
    """§5.7: If no later time is left, the next stamp of a slot has another nonce."""
    cluster = Cluster()
    client = cluster.client("w1")
    stamps = []
    for _ in range(2):
        client.core.note_ahead(slot("a"), TIME_US_MAX, cluster.now_us)
        client.core.write(slot("a"), PUT, b"x", 0, object())
        client.core.flush(cluster.now_us)
        sent = [request for _, request in client.core.outbox if isinstance(request, m.Prepare)]
        stamps += [header[3:51] for request in sent for header in request.headers]
        client.core.outbox.clear()
        client.core.abandon(cluster.now_us)
    assert len(set(stamps)) == len(stamps) == 2


def test_the_signed_string_of_a_witnessed_answer_matches_its_test_vector() -> None:
    """The signed string of a witnessed answer has exactly these bytes."""
    made = Witnessed(b"i" * 16, b"c" * 32, 1, 2, b"slot", b"header", b"")
    expected = b"quorumcache witness 1\0" + b"d" * 32 + b"i" * 16 + b"c" * 32
    expected += (1).to_bytes(8, "big") + (2).to_bytes(8, "big") + b"\0\4slotheader"
    assert witness_string(b"d" * 32, made) == expected


def test_proofs_of_different_kinds_are_told_apart() -> None:
    """An equivocation is recognised by its kind, also if one of the two headers is a delete."""
    gone = Draft(CONFIGURATION).put("k", b"", kind=DELETE)
    signed = [SignedHeader(d.headers[0], d.group, 1, 0, b"", d.intent) for d in (ONE, gone)]
    assert proves(Equivocation(CONFIGURATION.digest, *signed), CHAIN).role == "writer"
