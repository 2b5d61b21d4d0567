"""Requests for changes that a node holds until a watched key changes or their time is over. Their number is limited."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.node import held_watches as module
from quorumcache.core.node.held_watches import HeldWatches
from quorumcache.core.node.store import feed as feeds
from tests.support.cluster import Cluster


class Held:
    """A node, and the requests that it holds."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.node = self.cluster.nodes[0]
        self.feed = self.node.slots.feed
        self.waiting: HeldWatches[str] = HeldWatches()
        self._writer = self.cluster.client()
        self._ids = iter(range(m.HELD_IDS, m.HELD_IDS + 10_000))
        self.write("before")
        first = self.node.handle(m.Changes(1, self.cluster.configuration.digest, b"test", b"", False, 0, 0), 1)
        assert isinstance(first, m.ChangesReply)

    def write(self, key: str) -> None:
        self._writer.set(key, b"v")

    def ask(self, asker: str, prefix: bytes, *, whole: bool = False, client: bytes = b"", number: int = 0) -> bool:
        """Ask for the next changes. Return whether the node holds the request."""
        place = self.feed.id, self.feed.head
        digest = self.cluster.configuration.digest
        request = m.Changes(number or next(self._ids), digest, b"test", prefix, whole, *place)
        reply = self.node.handle(request, self.cluster.now_us)
        assert isinstance(reply, m.ChangesReply)
        return self.waiting.hold(asker, client, request, reply, self.feed, self.cluster.now_us)

    def due(self) -> set[str]:
        """Return the clients whose requests are due. Each reply has to be complete."""
        due = self.waiting.due(self.feed, self.cluster.now_us)
        for held in due:
            reply = self.node.handle(held.request, self.cluster.now_us)
            assert isinstance(reply, m.ChangesReply)
            assert not reply.lost
        return {held.asker for held in due}


def test_a_held_request_is_answered_early_only_if_its_keys_changed() -> None:
    held = Held()
    for asker, prefix, whole in (("all", b"", False), ("a", b"a", False), ("ab", b"ab", True), ("abc", b"abc", False)):
        assert held.ask(asker, prefix, whole=whole)
    assert held.due() == set()
    held.write("ab")
    assert held.due() == {"all", "a", "ab"}
    held.write("ab")
    assert held.due() == set()
    held.write("abcd")
    assert held.due() == {"abc"}
    assert (len(held.waiting), held.waiting._spaces, held.waiting._counts) == (0, {}, {})


def test_a_request_is_answered_after_a_time_and_when_the_epoch_ends() -> None:
    held = Held()
    held.ask("early", b"k")
    held.cluster.now_us += m.HELD_US - 1
    held.ask("late", b"k")
    assert held.due() == set()
    held.cluster.now_us += 1
    assert held.due() == {"early"}
    assert [each.asker for each in held.waiting.due(None, held.cluster.now_us)] == ["late"]


def test_many_writes_to_unwatched_keys_cause_no_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes to unwatched keys may overflow the node's feed, and a held request still misses nothing.

    The node checks each change against the held requests before the feed drops it.
    """
    monkeypatch.setattr(feeds, "KEPT_MAX", 8)
    held = Held()
    held.ask("k", b"k")
    for i in range(20):
        held.write(f"other {i}")
        assert held.due() == set()
    held.write("k")
    assert held.due() == {"k"}


def test_requests_are_held_within_bounds_and_others_answered_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "HELD_MAX", 6)
    monkeypatch.setattr(module, "HELD_BY_CLIENT_MAX", 4)
    monkeypatch.setattr(module, "LENGTHS_MAX", 2)
    held = Held()
    assert not held.ask("older client", b"k", number=7)
    assert [held.ask("a", b"k" * i, client=b"A") for i in (1, 2, 3)] == [True, True, False]
    assert [held.ask("a", b"k", client=b"A") for _ in range(3)] == [True, True, False]
    assert [held.ask("b", b"k", client=b"B") for _ in range(3)] == [True, True, False]
    held.waiting.forget("a")
    assert len(held.waiting) == 2
    # A repeated request takes no second place.
    assert [held.ask("c", b"k", client=b"C", number=m.HELD_IDS + 20_000) for _ in range(8)] == [True] * 8
    assert len(held.waiting) == 3
