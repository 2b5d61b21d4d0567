"""Golden scenarios (§11): the counterexamples of the protocol, played against the real core.

tests/scenarios/NAME.txt has the transcript, which is compared as text. `pytest tests/core/test_scenarios.py
--update-scenarios` rewrites the files. Review them as diffs. The docstring of a scenario is the header of its file: it
gives the rule, and shows what goes wrong without the rule. The scenario also asserts what must hold, so that no
careless update can accept a violation.

A, B and C are correct nodes, Z may lie, and w1 and w2 are writers. `s@+1.5s` is the value s with a stamp 1.5 s after
the scenario's start.
"""

import inspect
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found, Missed, Written
from quorumcache.core.model import digest_of, header_slot
from quorumcache.core.node.handlers import commit
from tests.core.transcript import NAMES, Transcript
from tests.support.batches import SECOND_US, Draft, passed_on
from tests.support.cluster import START_US, Client, configuration_of, slot

FILES = Path(__file__).parent.parent / "scenarios"
S = SECOND_US


def entry_of(t: Transcript, value: str, at_us: int, writer: str = "w1", grants: str = "ABC"):  # type: ignore[no-untyped-def]
    """Return a certified entry for k, granted by these nodes."""
    draft = Draft(t.world.configuration, writer).put("k", value.encode(), at_us=START_US + at_us)
    return draft.entry(nodes=[NAMES.index(node) for node in grants])


def value_of(outcome: object) -> bytes:
    assert isinstance(outcome, Found), outcome
    return outcome.salted[16:]


def settled(t: Transcript, client: Client) -> None:
    """Give the client cluster time by a read that all nodes answer."""
    client.read("warm-up")
    t.pump()
    t.lines.clear()


def normal(t: Transcript) -> None:
    """The normal course: a write takes two round trips (prepare and commit), and a read takes one.

    The client sends the prepare to the whole group. 2f+1 = 3 grants make a certificate. Then the client sends the
    commit, and 3 answers end the write. A reader asks one of the nodes for the value too. 3 equal digests end the read,
    and no signature is checked.

    (§4, write 1, 2, 4 and read 1)
    """
    writer, reader = t.client("w1", "w1"), t.client("reader")
    token = writer.write("k", b"hello")
    t.pump()
    assert isinstance(writer.outcomes[token], Written)
    t.say("one node is silent: the other three are enough")
    t.hold(writer, "Z")
    token = writer.write("k", b"again")
    t.wait(S // 100)
    assert isinstance(writer.outcomes[token], Written)
    token = reader.read("k")
    t.wait(S // 10)
    assert value_of(reader.outcomes[token]) == b"again"
    t.show()


def good_set(t: Transcript) -> None:
    """Good sets: an entry counts only if it is newer than the floor of each node in the set that has no entry.

    The value t is complete at A, B and Z, and C still has the older u. A evicts t. A reader hears that A has nothing,
    and that C and Z have u, because Z lies. The reader must not take u for the highest entry of a quorum. It would
    write back and return a stale value. A's floor is not below the time of u, so {A, C, Z} is no good set. Without B's
    answer, the read ends as a miss.

    (§4, read 2, and §11, good set)
    """
    reader = t.client("reader")
    older, newer = entry_of(t, "u", 0), entry_of(t, "t", S, grants="ABZ")
    t.world.now_us += 2 * S
    t.give(older, "C", "w1")
    t.give(newer, "ABZ", "w1")
    t.world.now_us += 2 * S
    t.evict("A")

    def show_older(request: m.Request, reply: m.Reply) -> m.Reply | None:
        honest = t.world.nodes[2].handle(request, t.world.now_us)
        return honest if isinstance(request, m.Read | m.ReadFull) else reply

    t.say("Z says what C says; B is slow")
    t.lie(show_older)
    t.hold(reader, "B")
    first = reader.read("k")
    t.wait(5 * S // 2)
    assert isinstance(reader.outcomes[first], Missed)
    t.show()
    t.say("the next read hears B as well, so {B, C, Z} is a good set: t is found, and written back to C")
    t.lose()
    t.free(reader, "B")
    second = reader.read("k")
    t.wait(S // 2)
    assert value_of(reader.outcomes[second]) == b"t"


def recovery_waits(t: Transcript) -> None:
    """Recovery begins 2 op_time after a start, and a client counts no answer that is older than op_time.

    The write of u is slow. Only C has stored u when C restarts without state. If C asked the others at once, it would
    take the older t from A, B and Z. Then u reaches A. The writer would count A's answer, Z's answer, and the one that
    C gave before its restart. So u would be complete while C, B and Z report t, which is stale. Because C waits, each
    write that counts C's old answer has ended before.

    (§1, op_time; §7, recovery; §11, op_time and waiting in recovery)
    """
    slow = t.client("w2", "w2")
    settled(t, slow)
    t.give(entry_of(t, "t", 0), "ABZ", "w1")
    t.world.now_us += S
    t.say("w2 writes u; its commit reaches C, while those to A, B and Z are on the way")
    token = slow.write("k", b"u")
    t._send(slow, slow.take())
    t.hold(slow, "ABZ")
    t.pump()
    t.show()
    t.say("C restarts, and may not recover yet")
    recovery = t.restart("C")
    t.recover("C", recovery)
    assert slot("k") not in t.world.nodes[2].slots.current
    t.say(
        "the commit reaches A: w2 counts two answers, and one of them is C's from before the restart; Z never answers"
    )
    t.lie(lambda request, reply: None)
    t.free(slow, "A")
    t.say("op_time passes: w2 can no longer count C's answer, so its outcome is unknown")
    t.wait(6 * S)
    assert getattr(slow.outcomes[token], "kind", "") == "unknown"
    t.lose()
    t.lie(None)
    t.say("2 op_time after its start C recovers; A has u by then, which is the highest entry of the three reports")
    t.world.now_us += 5 * S
    t.recover("C", recovery)
    t.show()
    assert t.world.nodes[2].slots.current[slot("k")].salted[16:] == b"u"


def two_max_skew_at_start(t: Transcript) -> None:
    """A node that starts without stored state sets its floors to now + 2 max_skew. Now + max_skew would be too low.

    max_skew is 1 s. A's clock is 1 s behind the others. The others accept stamps up to 1 s ahead of their clocks, which
    is up to 2 s ahead of A's clock. The value s@+1.5s is at C only, and t@+1.9s is complete at A, B and Z. A restarts
    at +0s of its own clock. With a floor of now + max_skew = +1s, A would accept s again. Then A, C and the lying Z
    would all report s, and a reader would get a stale value.

    (§7, start without stored state; §11, two max_skew at start)
    """
    older, newer = entry_of(t, "s", 1_500_000, grants="BCZ"), entry_of(t, "t", 1_900_000, grants="ABZ")
    t.world.now_us = START_US + S
    t.world.skew_us[0] = -S
    t.give(older, "C", "w1")
    t.give(newer, "ABZ", "w1")
    t.restart("A")
    t.say("Z kept a copy of s and commits it at A; w2 asks A to grant a stamp that is as old")
    t.give(older, "A", "Z")
    t.tell("A", Draft(t.world.configuration, "w2").put(at_us=START_US + 1_500_001).prepare(), "w2")
    t.show()
    assert slot("k") not in t.world.nodes[0].slots.current


def salt(t: Transcript) -> None:
    """The salt travels with the commit only, so nobody except the writer can commit a header that was promised.

    A and B grant w1's first attempt. C and Z refuse it because of their floors, so w1 takes another stamp. Later Z
    could still grant the first attempt. That makes three grants, and so a certificate. From the second attempt, Z
    learns the value. If Z could commit the first attempt too, readers could see v, then another writer's y, and then v
    again. But the header of the first attempt has the hash of a salt that nobody was told, so no node accepts the
    commit.

    (§2, value hash; §11, salt)
    """
    writer = t.client("w1", "w1")
    settled(t, writer)
    shard = t.world.nodes[2].slots.shards[0]
    t.world.nodes[2].slots.floors.raise_plain(shard, START_US + 500)
    t.lie(lambda request, reply: _below_floor(request, reply, START_US + 500))
    t.say("C has a high floor, and Z claims one too")
    seen: list[m.Prepare] = []
    token = writer.write("k", b"v")
    sent = writer.take()
    seen += [request for _, request in sent if isinstance(request, m.Prepare)][:1]
    t._send(writer, sent)
    t.wait(1000)
    assert isinstance(writer.outcomes[token], Written)
    t.say("Z has three grants for the first attempt (A's, B's, its own) and knows the value, but not the salt")
    first = seen[0]
    stored = t.world.nodes[0].slots.current[slot("k")]
    draft = Draft(t.world.configuration, "w1")
    draft.headers, draft.salted = list(first.headers), [stored.salted]
    for node in ("B", "C"):
        entry = draft.entry(nodes=[0, 1, 3])
        reply = t.tell(node, passed_on(entry, t.world.configuration), "Z")
        assert isinstance(reply, m.Reject)


def _below_floor(request: m.Request, reply: m.Reply, floor_us: int) -> m.Reply:
    if isinstance(request, m.Prepare) and int.from_bytes(request.headers[0][3:11], "big") <= floor_us:
        return m.PrepareReply(request.id, reply.clock_us, b"\0", b"", [m.Refusal(0, m.BELOW_FLOOR, floor_us)])
    return reply


def order_of_commit_rules(t: Transcript) -> None:
    """A node checks the writer of a commit before the stamp: it answers REVOKED even if it has something newer.

    w1 was revoked while Z hid a certified entry of w1. B has a newer entry of w2. If B answered OK to w1's entry
    because B has something newer, this answer would count towards a quorum. Then a reader could return the entry of a
    revoked writer. So B answers REVOKED, which never counts.

    (§3, commit rules 2 and 3; §11, order of the commit rules)
    """
    before = configuration_of(shards=1)
    hidden = Draft(before, "w1").put("k", b"hidden", at_us=START_US).entry(nodes=[0, 1, 3])
    for node in t.world.nodes.values():
        node.verifier.chain[before.digest] = before
    reader = t.client("reader")
    reader.core.verifier.chain[before.digest] = before
    t.world.now_us += S
    t.give(entry_of(t, "newer", S // 2, writer="w2"), "B", "w2")
    t.say("Z passes the hidden entry on to all")
    t.give(hidden, "ABC", "Z")
    t.say("Z also shows it to a reader, as the highest entry of a good set; B's answer is slow")

    def show_hidden(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Read):
            value = [hidden.header, hidden.salted] if request.values_to else []
            return m.ReadReply(request.id, reply.clock_us, digest_of(hidden.header), value)
        if isinstance(request, m.ReadFull):
            return m.ReadFullReply(request.id, reply.clock_us, [m.FullAnswer(hidden, 0)])
        return m.CommitReply(request.id, reply.clock_us, bytes((m.OK,)), [])

    t.lie(show_hidden)
    token = reader.read("k")
    reader_sent = reader.take()
    t._send(reader, [pair for pair in reader_sent if pair[0] != 1])
    t.wait(S // 2)
    outcome = reader.outcomes[token]
    assert isinstance(outcome, Missed) or value_of(outcome) == b"newer"


def evicted_counts(t: Transcript) -> None:
    """EVICTED counts as an answer to a commit, and the node that gives it drops its promises up to that stamp.

    w1's messages to C are slow. A, B and Z grant t, A and B store it, and then Z is silent. Meanwhile C evicts another
    key, which raises C's floor above t. If only OK counted, the write could never end, although only one node is
    faulty. It is safe to count C: a node without an entry and with a floor at or above t rules out everything older in
    any later quorum. But C also has to drop its promise of an older stamp. Otherwise a later commit could bring that
    entry back.

    (§3, commit rule 4; §4, write 4; §11, EVICTED counts)
    """
    writer = t.client("w1", "w1")
    settled(t, writer)
    t.say("C has promised w2 an older stamp, and holds another key; w1's messages to C are slow")
    older = Draft(t.world.configuration, "w2").put("k", b"older", at_us=START_US - 1)
    t.tell("C", older.prepare(), "w2")
    other = Draft(t.world.configuration, "w2").put("other", b"x", at_us=START_US + S // 2)
    t.give(other.entry(), "C", "w2")
    t.hold(writer, "C")
    token = writer.write("k", b"t")
    t._send(writer, writer.take())
    t.say("from now on Z is silent")
    t.lie(lambda request, reply: None)
    t.wait(3 * S)
    assert token not in writer.outcomes
    t.say("C may evict what is older than 2 s; then w1's messages arrive at C")
    t.evict("C", "other")
    t.free(writer, "C")
    assert isinstance(writer.outcomes[token], Written)
    t.show()
    t.say("the commit of the older stamp comes late: C does not store it")
    t.give(older.entry(), "C", "w2")
    assert slot("k") not in t.world.nodes[2].slots.current


def a_miss_must_end(t: Transcript) -> None:
    """A read ends even if the entry of the only good set can never be written back.

    The entry is of w1. C knows already that w1 is revoked, and REVOKED never counts. Z is silent. A has the entry. B
    and C have nothing and low floors, so {A, B, C} is a good set, and its entry is written back. B stores it, and C
    refuses it for ever. Two answers are no quorum, and a third one will not come. After ten grace times, the
    read is a miss.

    (§4, read 2; §11, a miss must have a way to end)
    """
    reader = t.client("reader")
    t.give(entry_of(t, "v", 0), "A", "w1")
    c = t.world.nodes[2]

    t.lie(lambda request, reply: None)
    t.say("C knows already that w1 is revoked; Z says nothing")
    store = commit.store

    def store_except_at_c(node, header, held, now_us):  # type: ignore[no-untyped-def]
        return m.REVOKED if node is c else store(node, header, held, now_us)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commit, "store", store_except_at_c)
        token = reader.read("k")
        t.wait(3 * S)
    assert isinstance(reader.outcomes[token], Missed)


def grace_in_prepare(t: Transcript) -> None:
    """If a prepare has q answers, but neither q grants nor more than f refusals, it goes on after the grace time.

    A and B grant. C refuses with proof of a newer entry, and Z is silent. Two grants are too few. One refusal does not
    rule out q grants. Z may never answer, so the writer could wait for ever. After the grace time, the writer takes a
    stamp above the entry that C proved.

    (§4, write 2; §11, grace in prepare)
    """
    writer = t.client("w1", "w1")
    settled(t, writer)
    t.world.now_us += S
    t.give(entry_of(t, "other", S + 1000, writer="w2"), "C", "w2")
    t.lie(lambda request, reply: None)
    token = writer.write("k", b"mine")
    t.wait(S // 100)
    assert token not in writer.outcomes
    t.say("the grace time ends: Z usually answers within 20 ms")
    t.wait(S // 5)
    assert isinstance(writer.outcomes[token], Written)
    t.show()


def promises_age_out(t: Transcript) -> None:
    """Promises age out and raise the floor. So they do not block a slot for ever.

    w2 crashes again and again between prepare and commit, until it has 4 open promises (open_max) at A and B. If
    promises were kept for ever, w2 could never write this slot again, and enough crashed writers would fill every
    table. A promise older than 2 max_skew + op_time = 7 s is dropped. This raises the floor to the time of its stamp,
    so that stamp gets no second grant. The promise is so old that the raised floor blocks no correct client.

    (§3, prepare rule 7; §11, promises age out instead of blocking)
    """
    drafts = [Draft(t.world.configuration, "w2", nonce=i).put("k", b"late", at_us=START_US + i) for i in range(5)]
    for draft in drafts:
        for node in "AB":
            t.tell(node, draft.prepare(), "w2")
    t.show()
    t.say("7 s later the oldest promise makes room")
    t.wait(7 * S + 1)
    for node in "AB":
        t.tell(node, drafts[4].prepare(), "w2")
    t.say("a late commit of the first one is still stored")
    t.give(drafts[0].entry(), "AB", "w2")
    t.show()
    assert slot("k") in t.world.nodes[0].slots.current


def overtaken(t: Transcript) -> None:
    """A write may end just before the entry that refuses it, if that entry was not complete when the write began.

    w1 is far away, and w2 is near. Whenever a prepare of w1 arrives, w2 has written something newer, so w1 would get
    STALE for ever. The second refusal proves an entry V. V is above w1's second stamp, which is above everything that q
    nodes answered to the first attempt. So V was not complete when w1's write began. w1 completes V, and its own write
    counts as done just before V.

    (§4, write 3; §11, overtaken)
    """
    far, near = t.client("w1", "w1"), t.client("w2", "w2")
    settled(t, far)
    settled(t, near)
    t.say("w1's prepare is on its way; w2 is faster")
    t.hold(far, "ABCZ")
    token = far.write("k", b"mine")
    t.pump()
    t.wait(1000)
    near.write("k", b"first")
    t.pump()
    t.say("it arrives; w1 tries again with a higher stamp, and w2 is faster again")
    cut, t.cut = t.cut, set()
    held, t.held = t.held, []
    for client, node, request in held:
        t._deliver(client, node, request)
    t.cut = cut
    t.pump()
    t.wait(1000)
    near.write("k", b"second")
    t.pump()
    t.say("refused once more: w1 reads V in full, and commits it")
    t.free(far, "ABCZ")
    t.wait(1000)
    outcome = far.outcomes[token]
    assert isinstance(outcome, Written)
    assert outcome.overtaken
    t.show()


def evict_only_what_is_old(t: Transcript) -> None:
    """Only entries older than now - 2 max_skew may be evicted. A node that is full of younger ones answers FULL.

    A is full of young entries. If A evicted one, its floor would rise to a stamp that may lie up to max_skew ahead of
    its clock. Then A would refuse every write to the shard as BELOW_FLOOR, even from clients with correct clocks. FULL
    only means "not now". Two seconds later the old entries may go, and the floor stays behind all clocks.

    (§7, evict; §11, evict only what is old)
    """
    node = t.world.nodes[0]
    for i in range(4):
        draft = Draft(t.world.configuration).put(f"old{i}", b"fresh", at_us=START_US + S - i)
        t.give(draft.entry(), "A", "w1")
    node.slots.memory.bytes_max = node.slots.memory.bytes_used
    t.say("full: a prepare is refused, a commit is not stored, no floor moves")
    early = Draft(t.world.configuration, "w2").put("k", b"early", at_us=START_US + S)
    reply = t.tell("A", early.prepare(), "w2")
    t.give(early.entry(), "A", "w2")
    assert isinstance(reply, m.PrepareReply)
    assert reply.refusals[0].code == m.FULL
    assert node.slots.shards[0].floor_us == 0
    t.say("3 s later")
    t.world.now_us += 3 * S + 1
    late = Draft(t.world.configuration, "w2").put("k", b"late", at_us=t.world.now_us)
    t.tell("A", late.prepare(), "w2")
    t.give(late.entry(), "A", "w2")
    t.show()
    assert 0 < node.slots.shards[0].floor_us < t.world.now_us - 2 * S


def signature_cache(t: Transcript) -> None:
    """The cache of checked signatures has the signer, the signed string and the signature as its key.

    A has verified w1's entry, so it remembers the grants. Z sends the same entry with garbage in place of one
    signature. If the key had only the signer and the string, A would accept the entry and serve it. Every reader
    verifies the entry itself, finds no valid certificate, and ignores A's answer. A would be as good as absent.

    (§2; §11, signature cache keyed by the signature too)
    """
    good = entry_of(t, "v", 0)
    t.give(good, "AB", "w1")
    t.say("the same grants, but C's signature is 64 zero bytes")
    grants = good.certificate.grants
    garbage = (*grants[:2], msgspec.structs.replace(grants[2], signature=bytes(64)))
    bad = msgspec.structs.replace(good, certificate=msgspec.structs.replace(good.certificate, grants=garbage))
    for node in "AB":
        reply = t.tell(node, passed_on(bad, t.world.configuration), "Z")
        assert isinstance(reply, m.Reject)
    reader = t.client("reader")
    t.say("a reader does not accept such an answer from Z either")

    def serve_garbage(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.ReadFull):
            return m.ReadFullReply(request.id, reply.clock_us, [m.FullAnswer(bad, 0)])
        return reply

    t.lie(serve_garbage)
    token = reader.read("k")
    t.wait(S // 2)
    assert reader.core.counts["lies_rejected"] > 0
    assert value_of(reader.outcomes[token]) == b"v"
    assert header_slot(good.header) == slot("k")


SCENARIOS: list[Callable[[Transcript], None]] = [
    normal,
    good_set,
    recovery_waits,
    two_max_skew_at_start,
    salt,
    order_of_commit_rules,
    evicted_counts,
    a_miss_must_end,
    grace_in_prepare,
    promises_age_out,
    overtaken,
    evict_only_what_is_old,
    signature_cache,
]


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: s.__name__)
def test_scenario(scenario: Callable[[Transcript], None], request: pytest.FixtureRequest) -> None:
    """§11: The scenario has the transcript that its file records."""
    revoking = scenario is order_of_commit_rules
    t = Transcript(configuration_of(shards=1, revoked=("w1",), epoch=2) if revoking else None)
    scenario(t)
    text = inspect.getdoc(scenario) + "\n\n" + "\n".join(t.lines).strip("\n") + "\n"  # type: ignore[operator]
    path = FILES / f"{scenario.__name__}.txt"
    if request.config.getoption("--update-scenarios"):
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    assert text == path.read_text(), "if this change is intended, run with --update-scenarios and review the diff"
    assert text.count("\n") <= 150


def test_every_file_has_its_scenario() -> None:
    """Each golden file belongs to a scenario."""
    assert sorted(path.stem for path in FILES.glob("*.txt")) == sorted(s.__name__ for s in SCENARIOS)
