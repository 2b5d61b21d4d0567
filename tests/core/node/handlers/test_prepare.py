"""Prepare at one node (§3): each reason to reject a batch, each refusal, and the order of the rules."""

import dataclasses

import msgspec
import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import Limits, NamespaceInfo, WriterInfo
from quorumcache.core.model import DELETE, Malformed, slot_of
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.proofs.certificate import grant_string, intent_string
from quorumcache.core.proofs.evidence import Equivocation, proves
from quorumcache.wire.keys import verify
from tests.support.batches import SECOND_US, Alone, Draft
from tests.support.cluster import START_US, configuration_of, key_of, slot


def holding(alone: Alone, at_us: int, writer: str = "w1", key: str = "k", value: bytes = b"held") -> Draft:
    """Let the node store an entry with this stamp time."""
    draft = alone.draft(writer).put(key, value, at_us=at_us)
    assert alone.commit(draft) == ["OK"]
    return draft


# --- the whole batch ---


def test_a_grant_covers_the_batch_with_one_signature() -> None:
    """§2: A grant is one signature over configuration digest, group, root and bitmap."""
    alone = Alone()
    draft = alone.draft()
    for i in range(9):
        draft.put(f"k{i}")
    reply = alone.prepare(draft)
    assert reply.bitmap == b"\xff\x01"
    message = grant_string(alone.configuration.digest, draft.group, draft.root, reply.bitmap)
    assert verify(key_of("node 0").public, message, reply.signature)
    assert reply.clock_us == alone.now_us
    assert reply.refusals == []


def test_a_mixed_batch_grants_what_it_can() -> None:
    """§3: A node decides header by header, so it can grant some headers of a batch and refuse others."""
    alone = Alone()
    holding(alone, START_US + 5, key="b")
    reply = alone.prepare(alone.draft().put("a").put("b").put("c"))
    assert reply.bitmap == b"\x05"
    assert [(r.position, r.code) for r in reply.refusals] == [(1, m.STALE)]


@pytest.mark.parametrize("damage", ["signature", "writer", "group"])
def test_reject_bad_signature(damage: str) -> None:
    """§3: A batch with a bad signature is rejected as a whole."""
    alone = Alone()
    draft = alone.draft().put()
    request = draft.prepare()
    string = intent_string(alone.configuration.digest, draft.group, draft.root)
    if damage == "signature":
        request.signature = bytes(64)
    elif damage == "writer":
        request.signature = key_of("w2").sign(string)
    else:
        request.signature = draft.key.sign(intent_string(alone.configuration.digest, bytes(16), draft.root))
    assert alone.rejected(request).code == m.BAD_SIGNATURE
    assert alone.promises() == 0


def test_reject_another_configuration() -> None:
    """§3: A batch for another configuration is rejected as a whole."""
    alone = Alone()
    other = configuration_of(epoch=2)
    reject = alone.rejected(Draft(other).put().prepare())
    assert reject.code == m.WRONG_CONFIGURATION
    assert "epoch 1" in reject.detail


def test_reject_bad_form() -> None:
    """§2: A malformed batch is rejected as a whole."""
    alone = Alone()
    draft = alone.draft().put("a").put("b")
    good = draft.prepare()
    twice = alone.draft().put("a").put("a", b"other", at_us=START_US + 1)
    foreign = alone.draft().put("a")
    foreign.headers += alone.draft("w2").put("b").headers
    foreign.salted.append(b"")
    short = alone.draft().put("a")
    short.headers[0] = short.headers[0][:-1]
    for what, request in {
        "no headers": msgspec.structs.replace(good, headers=[]),
        "too many headers": msgspec.structs.replace(good, headers=good.headers * 513),
        "a slot twice": twice.prepare(),
        "a header of another writer": foreign.prepare(),
        "an unknown group": msgspec.structs.replace(good, group=bytes(16)),
        "a header cut short": msgspec.structs.replace(good, headers=[short.headers[0]]),
    }.items():
        assert alone.rejected(request).code == m.BAD_FORM, what
    assert not alone.node.slots.promises


def test_reject_a_slot_of_another_group() -> None:
    """§2: A batch is rejected if one of its slots does not belong to the group that it names."""
    configuration = configuration_of(nodes=7, shards=32)
    keys = [f"k{i}" for i in range(60)]
    first = configuration.group_of(slot(keys[0]))
    other = next(key for key in keys if configuration.group_of(slot(key)) is not first)
    alone = Alone(configuration, index=first.members[0])
    assert alone.grants(alone.draft().put(keys[0]))
    assert alone.rejected(alone.draft().put(keys[0]).put(other).prepare()).code == m.BAD_FORM
    outside = next(i for i in range(7) if i not in first.members)
    assert "serve" in Alone(configuration, index=outside).rejected(alone.draft().put(keys[0]).prepare()).detail


def test_an_unknown_request_is_rejected() -> None:
    """A request that no node understands is rejected, and no exception leaves the node."""
    alone = Alone()
    assert alone.rejected(m.Request(1, alone.configuration.digest)).code == m.BAD_FORM


# --- rule by rule ---


def test_rule_1_denied_rights() -> None:
    """§3, prepare rule 1: An unknown writer, a writer without rights, and an unknown namespace are DENIED."""
    configuration = configuration_of(
        writers=("w1", "w2"),
        namespaces=(NamespaceInfo("test", "register", "quorum", ("w1",), 1 << 20, 0),),
    )
    alone = Alone(configuration)
    assert alone.grants(alone.draft("w1").put())
    assert alone.refusal(alone.draft("w2").put()).code == m.DENIED
    assert alone.refusal(alone.draft("nobody").put()).code == m.DENIED
    elsewhere = alone.refusal(alone.draft("w1").put(slot_bytes=slot_of(b"else", b"k")))
    assert elsewhere.code == m.DENIED
    assert "namespace" in elsewhere.detail


@pytest.mark.parametrize("status", ["revoked", "retired"])
def test_rule_1_denied_status(status: str) -> None:
    """§3, prepare rule 1, and §5.5: Revoked and retired writers get no grants."""
    writers = (WriterInfo("w1", key_of("w1").public, status),)
    alone = Alone(dataclasses.replace(configuration_of(), writers=writers))
    refusal = alone.refusal(alone.draft().put())
    assert refusal.code == m.DENIED
    assert ("revoked" in refusal.detail) == (status == "revoked")


def test_rule_1_denied_limits() -> None:
    """§3, prepare rule 1: A value that is too large, lives too long or does not fit the type is DENIED."""
    alone = Alone(configuration_of(namespaces=(NamespaceInfo("test", "register", "quorum", ("*",), 10, 60),)))
    soon = START_US + 30 * SECOND_US
    assert alone.grants(alone.draft().put("a", b"0123456789", expires_at_us=soon))
    assert alone.refusal(alone.draft().put("b", b"0123456789a", expires_at_us=soon)).code == m.DENIED
    assert alone.refusal(alone.draft().put("c", expires_at_us=START_US + 62 * SECOND_US)).code == m.DENIED
    assert alone.refusal(alone.draft().put("d", expires_at_us=0)).code == m.DENIED
    assert alone.refusal(alone.draft().put("e", expires_at_us=soon, metadata=b"m")).code == m.DENIED
    assert alone.refusal(alone.draft().put(expires_at_us=soon, slot_bytes=slot_of(b"test", b"k", b"f"))).code == (
        m.DENIED
    )
    assert alone.grants(alone.draft().put("f", b"", kind=DELETE)), "a delete needs no lifetime"


def test_rule_2_stale_with_proof() -> None:
    """§3, prepare rule 2: STALE comes with the current header and its certificate, but without the value."""
    alone = Alone()
    stored = holding(alone, START_US)
    for at_us in (START_US - 1, START_US):
        refusal = alone.refusal(alone.draft().put("k", b"other", at_us=at_us))
        assert refusal.code == m.STALE
        assert refusal.proof is not None
        assert refusal.proof.header == stored.headers[0]
        assert refusal.proof.salted == b""
        assert alone.node.verifier.check_entry(refusal.proof, with_value=False).digest == stored.leaves
    assert alone.grants(alone.draft().put("k", b"other", at_us=START_US + 1))


def test_rule_2_the_very_same_header_is_granted_again() -> None:
    """§3, prepare rule 2: The current header itself is granted again."""
    alone = Alone()
    assert alone.grants(holding(alone, START_US))
    assert alone.promises() == 0, "a header that is current needs no promise"


def test_rule_2_proofs_stay_within_a_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """The proofs in a reply are limited in size. Further refusals come without a proof."""
    monkeypatch.setattr(m, "REPLY_VALUES_BYTES_MAX", 2000)
    alone = Alone()
    for i in range(4):
        holding(alone, START_US + 5, key=f"k{i}")
    draft = alone.draft()
    for i in range(4):
        draft.put(f"k{i}")
    proofs = [refusal.proof is not None for refusal in alone.prepare(draft).refusals]
    assert proofs == [True, False, False, False]


def test_rule_3_the_same_promise_is_granted_again() -> None:
    """§3, prepare rule 3: The same header is granted again, with the same signature, and recorded once."""
    alone = Alone()
    draft = alone.draft().put()
    first, second = alone.prepare(draft), alone.prepare(draft)
    assert (first.bitmap, first.signature) == (second.bitmap, second.signature)
    assert alone.promises() == 1


def test_rule_3_in_another_batch_too() -> None:
    """§3, prepare rule 3: A promised header is granted again, even if it comes in another batch."""
    alone = Alone()
    assert alone.grants(alone.draft().put("a"))
    assert alone.prepare(alone.draft().put("a").put("b")).bitmap == b"\x03"
    assert alone.promises("a") == 1


def test_rule_4_equivocation_leaves_evidence() -> None:
    """§3, prepare rule 4, and §5.7: Two headers under one stamp convict their writer."""
    alone = Alone()
    assert alone.grants(alone.draft().put("k", b"one"))
    assert alone.prepare(alone.draft().put("a").put("k", b"two")).refusals[0].code == m.EQUIVOCATION
    (proof,) = alone.node.evidence
    assert proves(proof, alone.node.verifier).key == key_of("w1").public
    for damaged in (
        msgspec.structs.replace(proof, second=proof.first),
        msgspec.structs.replace(proof, configuration=bytes(32)),
        Equivocation(proof.configuration, proof.first, msgspec.structs.replace(proof.second, signature=bytes(64))),
        Equivocation(proof.configuration, proof.first, msgspec.structs.replace(proof.second, position=7)),
    ):
        with pytest.raises(Malformed):
            proves(damaged, alone.node.verifier)


def test_rule_4_two_slots_or_stamps_are_no_equivocation() -> None:
    """§5.7: Headers in different slots or under different stamps do not convict their writer."""
    alone = Alone()
    assert alone.grants(alone.draft().put("k", b"one"))
    assert alone.grants(alone.draft().put("l", b"two"))
    assert alone.grants(alone.draft().put("k", b"two", at_us=START_US + 1))
    assert alone.grants(alone.draft(nonce=1).put("k", b"three"))
    assert alone.node.evidence == []


def test_rule_4_evidence_is_bounded() -> None:
    """A node keeps one proof for each convicted writer, and at most `evidence_max` proofs."""
    alone = Alone(limits=NodeLimits(evidence_max=2))
    for writer in ("w1", "w2", "w3"):
        assert alone.grants(alone.draft(writer).put("k", b"one"))
        for i in range(3):
            assert alone.refusal(alone.draft(writer).put("k", b"%d" % i)).code == m.EQUIVOCATION
    convicted = [proves(proof, alone.node.verifier).key for proof in alone.node.evidence]
    assert convicted == [key_of("w1").public, key_of("w2").public]


@pytest.mark.parametrize("present", [False, True])
def test_rule_5_below_floor(present: bool) -> None:
    """§3, prepare rule 5: A stamp at or below the floor is refused, whether the slot is absent or not."""
    alone = Alone()
    if present:
        holding(alone, START_US - 50)
    alone.node.slots.floors.raise_plain(alone.node.slots.shard(slot("k")), START_US)
    refusal = alone.refusal(alone.draft().put(at_us=START_US))
    assert (refusal.code, refusal.time_us) == (m.BELOW_FLOOR, START_US)
    assert alone.grants(alone.draft().put(at_us=START_US + 1))


def test_rule_5_a_floor_holds_for_its_shard_only() -> None:
    """§3: Each shard has its own floor."""
    alone = Alone()
    shard_of = alone.configuration.shard_of
    other = next(k for k in map(str, range(99)) if shard_of(slot(k)) != shard_of(slot("k")))
    alone.node.slots.floors.raise_plain(alone.node.slots.shard(slot("k")), START_US)
    assert alone.grants(alone.draft().put(other))


def test_rule_6_ahead() -> None:
    """§3, prepare rule 6: A stamp more than `max_skew` ahead of the node's clock is refused."""
    alone = Alone()
    assert alone.grants(alone.draft().put("a", at_us=START_US + SECOND_US))
    refusal = alone.refusal(alone.draft().put("b", at_us=START_US + SECOND_US + 1))
    assert (refusal.code, refusal.time_us) == (m.AHEAD, alone.now_us)


def test_rule_7_busy_writer() -> None:
    """§3, prepare rule 7: A writer has at most `open_max` open promises on a slot. Others are not affected."""
    alone = Alone()
    for i in range(4):
        assert alone.grants(alone.draft(nonce=i).put(at_us=START_US + i))
    assert alone.refusal(alone.draft(nonce=9).put(at_us=START_US + 9)).code == m.BUSY
    assert alone.grants(alone.draft(nonce=3).put(at_us=START_US + 9)), (
        "a client's later write must replace its earlier one"
    )
    assert alone.grants(alone.draft("w2").put(at_us=START_US + 9))
    assert alone.grants(alone.draft().put("l"))


def test_rule_7_a_refused_header_replaces_no_promise() -> None:
    """§3, prepare rule 7a: Otherwise a lying writer would get grants for two values with one stamp."""
    writers = (WriterInfo("w1", key_of("w1").public, limits=Limits(bytes_max=10_000)),)
    alone = Alone(dataclasses.replace(configuration_of(), writers=writers))
    for i in range(4):
        assert alone.grants(alone.draft(nonce=i).put(value=b"first", at_us=START_US + i))
    assert alone.refusal(alone.draft(nonce=3).put(value=bytes(20_000), at_us=START_US + 9)).code == m.DENIED
    assert not alone.grants(alone.draft(nonce=3).put(value=b"second", at_us=START_US + 3))


def test_rule_7_busy_table() -> None:
    """§3, prepare rule 7: A header gets BUSY if the table is full and no promise is old enough to drop."""
    alone = Alone(limits=NodeLimits(promises_max=3))
    assert alone.prepare(alone.draft().put("a").put("b").put("c").put("d")).bitmap == b"\x07"
    assert alone.refusal(alone.draft().put("d")).code == m.BUSY
    assert alone.grants(alone.draft().put("a")), "a header that is already promised must be granted again (rule 3)"
    assert alone.commit(alone.draft().put("a")) == ["OK"]
    assert alone.grants(alone.draft().put("d")), "a commit must make room"


def test_rule_8_grant_is_recorded() -> None:
    """§3, prepare rule 8: A granted header is recorded as a promise."""
    alone = Alone()
    assert alone.grants(alone.draft().put())
    assert alone.promises() == 1
    assert alone.value() is None, "a prepared write must be invisible (§4)"


# --- the first rule that applies decides ---


def world(rules: set[int]) -> tuple[Alone, Draft]:
    """Return a node and a header to which all these prepare rules apply (1, 2, 4, 5, 6, 7)."""
    late = 6 in rules
    at_us = START_US + (2 * SECOND_US if late else 0)
    alone = Alone(
        configuration_of(revoked=("w1",) if 1 in rules else ()),
        limits=NodeLimits(promises_max=4 if 7 in rules else 100),
    )
    # Set up at the header's time, so that nothing is refused as AHEAD yet. For rule 6, the clock goes back at the end.
    alone.now_us = at_us
    insider = Alone(configuration_of())
    draft = Draft(alone.configuration, "w1").put("k", b"v", at_us=at_us)
    slots = alone.node.slots
    if 4 in rules:
        trusting = Alone(insider.configuration)
        trusting.now_us = at_us
        assert trusting.grants(Draft(insider.configuration, "w1").put("k", b"another", at_us=at_us))
        for promise in trusting.node.slots.promises:
            slots.add_promise(promise)
    if 7 in rules:
        alone.prepare(alone.draft("w2").put("m1").put("m2").put("m3").put("m4"))
    if 2 in rules:
        assert alone.commit(alone.draft("w3").put("k", b"held", at_us=at_us + 1)) == ["OK"]
    if 4 in rules and 2 in rules:
        slots.add_promise(next(iter(trusting.node.slots.promises)))
    if 5 in rules:
        slots.floors.raise_plain(slots.shard(slot("k")), at_us)
    if late:
        alone.now_us = START_US
    return alone, draft


CODES = {1: m.DENIED, 2: m.STALE, 4: m.EQUIVOCATION, 5: m.BELOW_FLOOR, 6: m.AHEAD, 7: m.BUSY}


@pytest.mark.parametrize("first", list(CODES))
def test_each_rule_alone_gives_its_own_refusal(first: int) -> None:
    """§3, prepare: Each rule alone gives its own refusal."""
    alone, draft = world({first})
    assert alone.refusal(draft).code == CODES[first]


@pytest.mark.parametrize(
    ("first", "second"), [(a, b) for a in CODES for b in CODES if a < b], ids=lambda rule: f"rule{rule}"
)
def test_the_first_of_two_rules_that_apply_decides(first: int, second: int) -> None:
    """§3, prepare: If two rules apply, the first one decides."""
    alone, draft = world({first, second})
    assert alone.refusal(draft).code == CODES[first]


def test_the_first_of_all_rules_that_apply_decides() -> None:
    """§3, prepare: If all rules apply, the first one decides. The test removes them one by one."""
    rules = dict.fromkeys(CODES)
    for first in CODES:
        alone, draft = world(set(rules))
        assert alone.refusal(draft).code == CODES[first]
        del rules[first]


@pytest.mark.parametrize("second", [5, 6, 7])
def test_rule_3_comes_before_rules_5_to_7(second: int) -> None:
    """§3, prepare: Rule 3 comes before rules 5, 6 and 7, so a repeated prepare is always granted again."""
    alone = Alone(limits=NodeLimits(promises_max=1))
    draft = alone.draft().put()
    assert alone.grants(draft)
    if second == 5:
        alone.node.slots.floors.raise_plain(alone.node.slots.shard(slot("k")), START_US + 9)
    elif second == 6:
        alone.now_us -= 5 * SECOND_US
    else:
        assert alone.refusal(alone.draft().put("another")).code == m.BUSY
    assert alone.grants(draft)
