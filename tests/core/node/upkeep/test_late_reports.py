"""§9: a report to a joining node has the reporter's present state, however late the node asks.

Clusters move to their next epoch while joining nodes are still asking. Meanwhile clients write, delete and give up.
Nodes evict, reap and drop promises. Messages are lost or late, and one node lies. No read may return a value that an
acknowledged write has replaced.
"""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.model import slot_of
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.siblings import encode_seen
from quorumcache.wire.keys import verify
from tests.core.node.upkeep.late_reports import FOUR, Late, late
from tests.support import fields
from tests.support.batches import SECOND_US, Draft
from tests.support.cluster import START_US, key_of


class LongAgo(Late):
    """All values were written long before.

    The liar hides the old value in its first report, and shows it in the second.
    """

    def seal(self, index: int) -> None:
        if not self.endings:
            self.old.now_us += 40 * SECOND_US
        super().seal(index)

    def report(self, peer: int, request: m.Request, now_us: int, client: bytes) -> m.Reply:
        if self.frozen is None or peer != self.liar or not isinstance(request, m.Report):
            return super().report(peer, request, now_us, client)
        if self.draw.random() < 0.4 and not request.since_us:
            return m.ReportReply(request.id, now_us, now_us + SECOND_US, [], False, False)
        return self.frozen.handle(replace(request, since_us=0), now_us)


@pytest.mark.parametrize("seed", [105, 129, 324])
def test_a_value_replaced_long_ago_is_not_read(seed: int) -> None:
    """No read returns a value that was replaced long before the change of epoch.

    A joining node asks a second time, for recent entries only. With these seeds, a read would be stale if the node also
    accepted old entries then.
    """
    late(seed, quiet=False, kind=LongAgo).check(strict=False)


@pytest.mark.parametrize("seed", range(20))
def test_no_read_is_stale_however_late_members_ask(seed: int) -> None:
    late(seed, quiet=False).check(strict=False)


@pytest.mark.parametrize("seed", range(8))
def test_nothing_acknowledged_is_lost_if_nodes_drop_nothing(seed: int) -> None:
    late(seed, quiet=True).check(strict=True)


def test_a_report_needs_the_present_floor_and_not_the_floor_at_the_seal(monkeypatch: pytest.MonkeyPatch) -> None:
    """A report must have the floor of its own time, not that of the seal.

    Otherwise an entry comes back although something newer was evicted since the seal.
    """
    report = Late.report

    def earlier(self: Late, peer: int, request: m.Request, now_us: int, client: bytes) -> m.Reply:
        reply = report(self, peer, request, now_us, client)
        if isinstance(reply, m.ReportReply) and isinstance(request, m.Report):
            reply.floor_us = self.sealed[peer].node.slots.shards[request.shard].floor_us
        return reply

    monkeypatch.setattr(Late, "report", earlier)
    stale = 0
    for seed in (1, 6, 11):
        move = late(seed, quiet=False)
        try:
            move.check(strict=False)
        except AssertionError:
            stale += 1
    assert stale


# --- siblings, which replace each other ---

SIBLINGS = fields.base_slot("siblings", "the last key")


def sibling(draft: Draft, number: int, seen: dict[bytes, int], under: bytes) -> Draft:
    """Add a sibling of w1 that has seen these others."""
    where = field_slot(SIBLINGS, key_of("w1").public + number.to_bytes(8, "big"))
    return draft.put(slot_bytes=where, metadata=under + encode_seen(seen), at_us=START_US + 10_000 + number)


def siblings(count: int) -> tuple[Node, Callable[[int, dict[bytes, int]], None]]:
    """Return a node that has a key with so many siblings, and a function that adds one more.

    Other entries come first in a report, and leave little room for the key on the first page.
    """
    node = Node(FOUR, 0, key_of("node 0").sign, Verifier(verify, [FOUR]), started_us=None)
    bases = Draft(FOUR).put(slot_bytes=SIBLINGS)
    for number in range(60):
        bases.put(slot_bytes=slot_of(b"siblings", b"%02d" % number))
    under = bases.headers[0][3:51]

    def commit(draft: Draft) -> None:
        reply = node.handle(draft.commit(), START_US + 20_000)
        assert isinstance(reply, m.CommitReply)
        assert set(reply.codes) == {m.OK}

    commit(bases)
    many = Draft(FOUR)
    for number in range(100, 100 + count - 1):
        sibling(many, number, {}, under)
    commit(many)
    commit(sibling(Draft(FOUR, nonce=7), 100 + count - 1, {}, under))
    return node, lambda number, seen: commit(sibling(Draft(FOUR), number, seen, under))


def authors(node: Node) -> set[int]:
    key = node.slots.keys.get(SIBLINGS)
    return set() if key is None else {int.from_bytes(where[-8:], "big") for where in key.fields}


@pytest.mark.parametrize("count", [20, 63, 70, 200])
def test_a_sibling_that_goes_between_two_pages_is_not_forgotten(count: int) -> None:
    """A sibling that is replaced between two pages of a report does not make the report incomplete.

    After the first page is sent, a new sibling may sort into that page and replace a sibling of the second page. Pages
    in the order of slots would name neither.
    """
    reporter, more = siblings(count)
    node = Node(FOUR, 1, key_of("node 1").sign, Verifier(verify, [FOUR]), started_us=START_US)
    recovery = Recovery(node, START_US, first_id=1)
    now_us = recovery.deadline_us
    asked = 0
    while not recovery.finished:
        recovery.wake(now_us)
        sent, recovery.outbox = recovery.outbox, []
        for peers, request in sent:
            for peer in peers:
                recovery.receive(peer, reporter.handle(request, now_us), now_us)
        asked += 1
        if asked == 1:
            # The new sibling has seen the last one, and comes before all others.
            last = max(authors(reporter))
            more(99, {key_of("w1").public + (7).to_bytes(8, "big"): START_US + 10_000 + last})
            assert last not in authors(reporter)
        now_us += 1000
    assert len(authors(reporter)) == count
    last = 100 + count - 1
    found = authors(node)
    assert len(found) == count
    assert {99, last}.intersection(found)
