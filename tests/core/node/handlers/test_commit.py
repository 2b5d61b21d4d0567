"""Commits and reads at one node (§3): each rule, the order of the rules, and the checks before them."""

import dataclasses

import msgspec
import pytest

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, Entry, Grant, Malformed, slot_of
from quorumcache.core.proofs.certificate import Verifier, grant_string
from quorumcache.wire.keys import verify
from tests.support.batches import SECOND_US, Alone, Draft, passed_on
from tests.support.cluster import START_US, configuration_of, key_of, slot


def raise_floor(alone: Alone, floor_us: int, key: str = "k") -> None:
    alone.node.slots.floors.raise_plain(alone.node.slots.shard(slot(key)), floor_us)


# --- the rules ---


@pytest.mark.parametrize("f", [1, 2, 3])
def test_rule_5_stores_the_entry_and_drops_promises_up_to_its_stamp(f: int) -> None:
    """§3, commit rule 5: The entry is stored. Promises up to its stamp are dropped, and later ones stay."""
    alone = Alone(configuration_of(f))
    for at_us in (START_US - 1, START_US, START_US + 1):
        assert alone.grants(alone.draft().put(at_us=at_us))
    assert alone.commit(alone.draft().put(at_us=START_US)) == ["OK"]
    assert alone.value() == b"v"
    assert alone.promises() == 1
    assert alone.floor() == 0, "a promise that a commit settles must not raise the floor"


def test_rule_5_needs_no_promise() -> None:
    """§3: A certificate is enough for a commit. The node need not have granted the header itself."""
    alone = Alone(index=3)
    assert alone.commit(alone.draft().put()) == ["OK"]
    assert alone.value() == b"v"


def test_rule_5_a_newer_one_replaces() -> None:
    """§3, commit rule 5: An entry with a higher stamp replaces the current one, also if it is a delete."""
    alone = Alone()
    assert alone.commit(alone.draft().put(value=b"one")) == ["OK"]
    assert alone.commit(alone.draft("w2").put(value=b"two", at_us=START_US + 1)) == ["OK"]
    assert alone.value() == b"two"
    assert alone.commit(alone.draft().put(value=b"", kind=DELETE, at_us=START_US + 2)) == ["OK"]
    entry = alone.full().entry
    assert entry is not None
    assert entry.header[2] == DELETE


def test_rule_1_the_current_entry_is_confirmed_again() -> None:
    """§3, commit rule 1: The entry that is already current is answered with OK, however often it comes."""
    alone = Alone()
    draft = alone.draft().put()
    assert [alone.commit(draft) for _ in range(3)] == [["OK"]] * 3


def test_rule_2_revoked() -> None:
    """§3, commit rule 2: An entry is answered with REVOKED if the node's configuration revokes its writer."""
    before = configuration_of()
    now = configuration_of(revoked=("w1",), epoch=2)
    alone = Alone(now, chain=[before])
    request = passed_on(Draft(before).put().entry(), now)
    assert alone.codes(request) == ["REVOKED"]
    assert alone.value() is None
    assert alone.floor() == 0


def test_rule_2_entries_of_a_retired_writer_are_accepted() -> None:
    """§5.5: Certified entries of a retired writer are still accepted."""
    before = configuration_of()
    writers = tuple(dataclasses.replace(w, status="retired") for w in before.writers)
    now = dataclasses.replace(before, writers=writers, epoch=2, previous=before.digest)
    alone = Alone(now, chain=[before])
    assert alone.codes(passed_on(Draft(before).put().entry(), now)) == ["OK"]


def test_rule_3_superseded() -> None:
    """§3, commit rule 3: An entry at or below the current stamp is answered with OK and changes nothing."""
    alone = Alone()
    assert alone.commit(alone.draft().put(value=b"new", at_us=START_US + 1)) == ["OK"]
    assert alone.commit(alone.draft("w2").put(value=b"old")) == ["OK"]
    assert alone.value() == b"new"


def test_rule_4_evicted() -> None:
    """§3, commit rule 4: An entry at or below the floor of an absent slot is EVICTED.

    Promises up to its stamp are dropped. Otherwise a later commit could bring back something older.
    """
    alone = Alone()
    assert alone.grants(alone.draft("w2").put(at_us=START_US - 1))
    assert alone.grants(alone.draft("w2").put(at_us=START_US + 1))
    raise_floor(alone, START_US)
    reply = alone.node.handle(alone.draft().put().commit(), alone.now_us)
    assert isinstance(reply, m.CommitReply)
    assert reply.codes == bytes((m.EVICTED,))
    assert reply.floors == [START_US]
    assert alone.value() is None
    assert alone.promises() == 1


def test_rule_4_recovering() -> None:
    """§3, commit rule 4: A recovering shard answers RECOVERING instead of EVICTED."""
    alone = Alone(fresh=True)
    assert alone.floor() == START_US + 2 * SECOND_US
    assert alone.commit(alone.draft().put()) == ["RECOVERING"]
    alone.node.slots.shard(slot("k")).recovering = False
    assert alone.commit(alone.draft().put()) == ["EVICTED"]
    assert alone.value() is None


def test_rule_4_a_recovering_shard_takes_what_is_above_its_floor() -> None:
    """§3, commit rule 4: A recovering shard stores entries that are above its floor."""
    alone = Alone(fresh=True)
    assert alone.commit(alone.draft().put(at_us=START_US + 2 * SECOND_US + 1)) == ["OK"]


def test_rule_4_does_not_apply_to_an_open_promise() -> None:
    """§3, commit rule 4: An entry whose promise is open is stored, even if the floor has risen above it."""
    alone = Alone()
    draft = alone.draft().put()
    assert alone.grants(draft)
    raise_floor(alone, START_US + 7)
    assert alone.commit(draft) == ["OK"]
    assert alone.value() == b"v"


def test_rule_4_another_promise_does_not_count() -> None:
    """§3, commit rule 4: An open promise of another header in the slot does not count."""
    alone = Alone()
    assert alone.grants(alone.draft("w2").put())
    raise_floor(alone, START_US + 7)
    assert alone.commit(alone.draft().put()) == ["EVICTED"]


def test_rule_4_does_not_apply_to_a_slot_with_an_entry() -> None:
    """§3, commit rule 4: The floor matters only for absent slots.

    A slot with an older entry takes the new one.
    """
    alone = Alone()
    assert alone.commit(alone.draft().put(at_us=START_US - 9)) == ["OK"]
    raise_floor(alone, START_US + 7)
    assert alone.commit(alone.draft("w2").put(value=b"new")) == ["OK"]
    assert alone.value() == b"new"


# --- the order of the rules ---


def revoking(entry_at_us: int = START_US) -> tuple[Alone, Draft]:
    """Return a node in an epoch that revokes w1, and an entry that w1 wrote in the epoch before."""
    before = configuration_of()
    return Alone(configuration_of(revoked=("w1",), epoch=2), chain=[before]), Draft(before).put(at_us=entry_at_us)


def test_order_rule_1_before_2() -> None:
    """§3: Commit rule 1 comes before rule 2. An entry that is still current is answered with OK."""
    alone, draft = revoking()
    header = alone.node.verifier.check_entry(draft.entry())
    before = alone.node.configuration
    alone.node.configuration = draft.configuration
    assert alone.codes(passed_on(draft.entry(), draft.configuration)) == ["OK"]
    alone.node.configuration = before
    assert alone.full().entry is not None
    assert header.writer == key_of("w1").public
    assert alone.codes(passed_on(draft.entry(), before)) == ["OK"]


def test_order_rule_2_before_3() -> None:
    """§3: Commit rule 2 comes before rule 3.

    A liar may keep a revoked writer's entry and show it to a reader, which writes it back. If a node with a newer entry
    answered OK (rule 3), the reader could return the revoked entry.
    """
    alone, draft = revoking()
    assert alone.commit(alone.draft("w2").put(at_us=START_US + 5)) == ["OK"]
    assert alone.codes(passed_on(draft.entry(), alone.configuration)) == ["REVOKED"]


def test_order_rule_2_before_4() -> None:
    """§3: Commit rule 2 comes before rule 4. Otherwise EVICTED would confirm a revoked writer's write."""
    alone, draft = revoking()
    raise_floor(alone, START_US + 5)
    assert alone.codes(passed_on(draft.entry(), alone.configuration)) == ["REVOKED"]


def test_order_rule_3_before_4() -> None:
    """§3: Commit rule 3 comes before rule 4. A superseded entry is answered with OK even below the floor."""
    alone = Alone()
    assert alone.commit(alone.draft("w2").put(at_us=START_US + 5)) == ["OK"]
    raise_floor(alone, START_US + 9)
    assert alone.commit(alone.draft().put()) == ["OK"]


def test_each_entry_of_a_commit_gets_its_own_code() -> None:
    """§3: Each entry of a commit gets its own code. The floor beside a code is 0 unless the code is EVICTED."""
    alone = Alone()
    shard_of = alone.configuration.shard_of
    low, high = (next(k for k in map(str, range(99)) if shard_of(slot(k)) == shard) for shard in (1, 2))
    raise_floor(alone, START_US + 5, low)
    reply = alone.node.handle(alone.draft().put(low).put(high).commit(), alone.now_us)
    assert isinstance(reply, m.CommitReply)
    assert (list(reply.codes), reply.floors) == ([m.EVICTED, m.OK], [START_US + 5, 0])


# --- checks before the rules ---


def damaged_commits(draft: Draft) -> dict[str, m.Commit]:
    """Return commits of a batch of two headers, each damaged in one way."""
    good = draft.commit()
    bundle = good.bundles[0]
    certificate, items = bundle.certificate, bundle.items
    replace = msgspec.structs.replace

    def with_certificate(**changes: object) -> m.Commit:
        return replace(good, bundles=[replace(bundle, certificate=replace(certificate, **changes))])

    def with_item(**changes: object) -> m.Commit:
        return replace(good, bundles=[replace(bundle, items=[replace(items[0], **changes)])])

    grants = certificate.grants
    lying = Grant(2, b"\x07", key_of("node 2").sign(b"x"))
    other = Draft(draft.configuration, "w2").put("a").put("b")
    alone = draft.entry(0)
    with_path = m.Item(0, alone.header, alone.salted, alone.path)
    spare = Grant(
        2,
        b"\x07",
        key_of("node 2").sign(grant_string(draft.configuration.digest, draft.group, draft.root, b"\x07")),
    )
    return {
        "fewer grants than q": with_certificate(grants=grants[:2]),
        "one node twice": with_certificate(grants=(*grants[:2], grants[1])),
        "grants out of order": with_certificate(grants=grants[::-1]),
        "a node that does not exist": with_certificate(grants=(*grants[:2], Grant(9, b"\x03", grants[2].signature))),
        "a grant that is not signed": with_certificate(grants=(*grants[:2], lying)),
        "spare bits set": with_certificate(grants=(*grants[:2], spare)),
        "a bitmap too long": with_certificate(grants=(*grants[:2], Grant(2, b"\x03\x00", grants[2].signature))),
        "another's signature": with_certificate(grants=(*grants[:2], Grant(3, b"\x03", grants[2].signature))),
        "an intent of another writer": with_certificate(writer=other.key.public),
        "a bad intent": with_certificate(signature=bytes(64)),
        "another count": with_certificate(count=3),
        "no count": with_certificate(count=0),
        "another root": with_certificate(root=other.root),
        "another group": with_certificate(group=bytes(16)),
        "an unknown configuration": with_certificate(configuration=bytes(32)),
        "the leaves of another batch": replace(good, bundles=[replace(bundle, leaves=other.leaves)]),
        "leaves cut short": replace(good, bundles=[replace(bundle, leaves=bundle.leaves[:-1])]),
        "neither leaves nor path": replace(good, bundles=[replace(bundle, leaves=b"")]),
        "leaves and path": replace(good, bundles=[replace(bundle, items=[with_path])]),
        "a header of another place": with_item(position=1),
        "a place outside the batch": with_item(position=2),
        "another value": with_item(salted=items[0].salted + b"x"),
        "another salt": with_item(salted=b"S" + items[0].salted[1:]),
        "no salt at all": with_item(salted=b""),
        "another header": with_item(header=other.headers[0]),
        "a header cut short": with_item(header=items[0].header[:-1]),
    }


NAMES = sorted(damaged_commits(Draft(configuration_of()).put("a").put("b", b"w")))


@pytest.mark.parametrize("damage", NAMES)
@pytest.mark.parametrize("promised", [False, True], ids=["unasked", "promised"])
def test_damaged_commits_are_rejected(damage: str, promised: bool) -> None:
    """§3: A commit's certificate, salt and value hash are verified, even if the node promised the header."""
    alone = Alone()
    draft = alone.draft().put("a").put("b", b"w")
    if promised:
        assert alone.prepare(draft).bitmap == b"\x03"
    assert alone.rejected(damaged_commits(draft)[damage]).code == m.BAD_FORM
    assert not alone.node.slots.current
    assert alone.commit(draft) == ["OK", "OK"], "the good commit must succeed after a rejection"


def test_a_header_is_certified_only_if_q_grants_cover_it() -> None:
    """§2: A header is certified only if q grants of different nodes have its bit set."""
    alone = Alone()
    draft = alone.draft().put("a").put("b")
    grants = (draft.grant(0), draft.grant(1, b"\x01"), draft.grant(2, b"\x02"), draft.grant(3, b"\x01"))
    certificate = msgspec.structs.replace(draft.certificate(), grants=grants)
    first = msgspec.structs.replace(draft.entry(0), certificate=certificate)
    second = msgspec.structs.replace(draft.entry(1), certificate=certificate)
    assert alone.codes(passed_on(first, alone.configuration)) == ["OK"]
    assert "too few" in alone.rejected(passed_on(second, alone.configuration)).detail


def test_a_foreign_entry_is_refused() -> None:
    """§2: A node refuses an entry if it is not in the entry's group."""
    configuration = configuration_of(nodes=7, shards=32)
    group = configuration.group_of(slot("k"))
    outside = next(i for i in range(7) if i not in group.members)
    draft = Draft(configuration).put()
    assert "serve" in Alone(configuration, index=outside).rejected(draft.commit()).detail
    assert Alone(configuration, index=group.members[-1]).commit(draft) == ["OK"]


def test_a_grant_from_outside_the_group_does_not_count() -> None:
    """§2: A grant counts only if its node is in the entry's group."""
    configuration = configuration_of(nodes=7, shards=32)
    members = configuration.group_of(slot("k")).members
    outside = next(i for i in range(7) if i not in members)
    nodes = sorted([*members[:2], outside])
    alone = Alone(configuration, index=members[0])
    assert "outside" in alone.rejected(Draft(configuration).put().commit(nodes=nodes)).detail


def test_signature_cache_is_keyed_by_the_signature_too() -> None:
    """§2 and §11: A wrong signature is rejected, even if a good one for the same string is remembered."""
    alone = Alone()
    draft = alone.draft().put()
    assert alone.commit(draft) == ["OK"]
    certificate = draft.certificate()
    first = certificate.grants[0]
    garbage = (msgspec.structs.replace(first, signature=bytes(64)), *certificate.grants[1:])
    entry = msgspec.structs.replace(draft.entry(), certificate=msgspec.structs.replace(certificate, grants=garbage))
    assert alone.rejected(passed_on(entry, alone.configuration)).code == m.BAD_FORM


def test_signature_cache_is_bounded_and_saves_work() -> None:
    """§2: A verifier checks each signature once, and remembers only a limited number of them."""
    verifier = Verifier(verify, [configuration_of()], remembered_max=10)
    draft = Draft(configuration_of()).put("a").put("b")
    verifier.check_entry(draft.entry(0))
    assert verifier.verified_count == 4
    verifier.check_entry(draft.entry(1))
    assert verifier.verified_count == 4
    for i in range(100):
        verifier.remember(bytes(32), b"%d" % i, bytes(64))
        assert len(verifier._remembered) <= 10
    verifier.check_entry(draft.entry(0))
    assert verifier.verified_count == 8


def test_an_entry_verifies_alone() -> None:
    """§2: A verifier can check an entry on its own, but only if it knows the entry's configuration."""
    draft = Draft(configuration_of()).put("a").put("b").put("c")
    for position in range(3):
        Verifier(verify, [configuration_of()]).check_entry(draft.entry(position))
    with pytest.raises(Malformed):
        Verifier(verify, [configuration_of(epoch=2)]).check_entry(draft.entry())
    entry = draft.entry(0)
    without = Entry(entry.header, b"", entry.certificate, entry.position, entry.path)
    Verifier(verify, [configuration_of()]).check_entry(without, with_value=False)
    with pytest.raises(Malformed):
        Verifier(verify, [configuration_of()]).check_entry(without)


# --- read ---


def test_read_reports_digests_and_the_values_asked_for() -> None:
    """§3, read: The reply has the digests of all slots, and the values of the requested ones."""
    alone = Alone()
    draft = alone.draft().put("a", b"1").put("b", b"2")
    assert alone.commit(draft) == ["OK", "OK"]
    slots = [slot("a"), slot("none"), slot("b")]
    reply = alone.node.handle(m.Read(7, alone.configuration.digest, slots, 1, 3), alone.now_us)
    assert isinstance(reply, m.ReadReply)
    assert reply.digests == draft.leaves[:32] + bytes(32) + draft.leaves[32:]
    assert reply.values == [b"", b"", draft.headers[1], draft.salted[1]]


def test_read_stays_within_a_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node stops adding values when the reply reaches its limit. The digests are complete."""
    monkeypatch.setattr(m, "REPLY_VALUES_BYTES_MAX", 100)
    alone = Alone()
    draft = alone.draft().put("a", bytes(150)).put("b", b"2")
    assert alone.commit(draft) == ["OK", "OK"]
    request = m.Read(7, alone.configuration.digest, [slot("a"), slot("b")], 0, 2)
    reply = alone.node.handle(request, alone.now_us)
    assert isinstance(reply, m.ReadReply)
    assert reply.digests == draft.leaves
    assert reply.values == [draft.headers[0], draft.salted[0], b"", b""]


def test_a_full_read_of_an_absent_slot_reports_the_floor() -> None:
    """§3, read: An absent slot is reported with the floor. Bytes that are no slot are rejected."""
    alone = Alone()
    raise_floor(alone, START_US)
    answer = alone.full()
    assert (answer.entry, answer.floor_us) == (None, START_US)
    bad = m.ReadFull(9, alone.configuration.digest, [slot("k") + b"x"])
    assert alone.rejected(bad).code == m.BAD_FORM


def test_read_reports_expired_entries_like_any_other() -> None:
    """§3, read: An expired entry is reported like any other."""
    alone = Alone()
    assert alone.commit(alone.draft().put(expires_at_us=START_US + 1)) == ["OK"]
    alone.now_us += SECOND_US
    assert alone.value() == b"v"


def test_ping_and_every_reply_carry_the_clock() -> None:
    """§4: Each reply carries the node's clock, so that clients can compute cluster time."""
    alone = Alone()
    assert alone.node.handle(m.Ping(5, alone.configuration.digest), 123) == m.Pong(5, 123)
    assert alone.rejected(m.Ping(5, bytes(32))).clock_us == alone.now_us


def test_different_namespaces_keys_and_fields_give_different_slots() -> None:
    """§2: Two different combinations of namespace, key and field never give the same slot."""
    names = {slot_of(b"a", b"bc"), slot_of(b"ab", b"c"), slot_of(b"a", b"b", b"c"), slot_of(b"a", b"b\0", b"c")}
    assert len(names) == 4
