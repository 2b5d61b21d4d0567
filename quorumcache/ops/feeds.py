"""Follows the nodes' feeds of one namespace (§4, watch).

A client's watch hides marks, and reports a write at some later time. A backup needs the marks, and has to know when it
has heard of all writes so far.
"""

import asyncio
import contextlib
import itertools
import os
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import Malformed, parse_header
from quorumcache.core.node.store.feed import KEPT_MAX
from quorumcache.errors import Unavailable
from quorumcache.net.dialing.peers import Peers
from quorumcache.wire.keys import SigningKey

#: Feeds are bounded, so the follower catches up at least this often.
FEED_POLL_S: Final = 0.1
#: A request without an answer is repeated after this time.
RESEND_S: Final = 1.0
#: The follower begins this many headers back. A write that is under way at its start may be at some nodes already.
REWIND: Final = 512
#: A node with more headers that no other node confirms is no longer followed.
UNCONFIRMED_MAX: Final = 2 * KEPT_MAX
#: The number of reported headers that are remembered. Older ones may be reported again.
REPORTED_MAX: Final = 4 * KEPT_MAX


class FeedsLost(Unavailable):
    """Too many nodes have restarted, or have stored more changes than their feeds keep."""


@dataclass
class _Feed:
    id: int = 0
    after: int = 0
    #: The open request, and when it was sent. 0 if there is none.
    request_id: int = 0
    asked_s: float = 0.0
    #: The feed was read to its end at this time or later.
    complete_s: float = 0.0
    unconfirmed: set[bytes] = field(default_factory=set)


class FeedFollower:
    """Gives the headers of a namespace's writes to `report`. `follow` returns one.

    A lying node can cause a false report only if it answers sooner than a correct node.
    """

    def __init__(
        self,
        configuration: Configuration,
        peers: Peers,
        namespace: str,
        report: Callable[[list[bytes]], None],
        timeout_s: float,
    ) -> None:
        self._configuration = configuration
        self._peers = peers
        self._namespace = namespace.encode()
        self._report = report
        self._timeout_s = timeout_s
        self._clock = time.perf_counter  # The loop's clock is too coarse to tell which of two events came first.
        self._ids = itertools.count(int.from_bytes(os.urandom(7), "big"))
        #: The nodes whose changes are known without a gap.
        self._feeds = {node: _Feed() for node in peers.links}
        self._reported: OrderedDict[int, None] = OrderedDict()
        self._caught_up_s = self._clock()
        self._lock = asyncio.Lock()
        peers.on_reply = self._receive

    async def begin(self) -> None:
        """Learn where the feeds are. A node that answers later is not followed. Raises Unavailable."""
        await self.catch_up(linger_s=RESEND_S)
        self._feeds = {node: feed for node, feed in self._feeds.items() if feed.id}

    async def catch_up(self, linger_s: float = 0.0) -> None:
        """Report at least all writes that were complete before this call. Raises FeedsLost and Unavailable."""
        async with self._lock:
            began_s = self._clock()
            while not self._has_quorum(self._current(began_s)):
                self.check()
                if self._clock() > began_s + self._timeout_s:
                    raise Unavailable(f"too few nodes have reported their changes within {self._timeout_s:g} s")
                await self._ask(began_s, RESEND_S)
            # Wait as long again for the other nodes. With all answers, no liar's header is reported.
            end_s = 2 * self._clock() - began_s + linger_s
            while self._clock() < end_s and self._late(began_s):
                await self._ask(began_s, end_s - self._clock())
            self._caught_up_s = began_s
            self._report(self._confirmed(self._current(began_s)))

    def check(self) -> None:
        """Raise FeedsLost if writes may have been missed."""
        if not self._has_quorum(set(self._feeds)):
            raise FeedsLost("too many nodes have restarted, or keys change faster than this machine can follow")

    async def keep_up(self) -> None:
        """Catch up regularly until the task is cancelled."""
        while True:
            await asyncio.sleep(FEED_POLL_S)
            if self._clock() > self._caught_up_s + FEED_POLL_S:
                # The owner's next call of `catch_up` raises the error again, if it lasts.
                with contextlib.suppress(Unavailable):
                    await self.catch_up()

    def _current(self, since_s: float) -> set[int]:
        return {node for node, feed in self._feeds.items() if feed.complete_s >= since_s}

    def _late(self, since_s: float) -> list[int]:
        links = self._peers.links
        return [node for node, feed in self._feeds.items() if feed.complete_s < since_s and not links[node].is_away]

    def _has_quorum(self, nodes: set[int]) -> bool:
        configuration = self._configuration
        return all(len(nodes.intersection(group.members)) >= configuration.q for group in configuration.groups.values())

    async def _ask(self, since_s: float, wait_s: float) -> None:
        for node in self._late(since_s):
            feed = self._feeds[node]
            now_s = self._clock()
            if not feed.request_id or now_s >= feed.asked_s + max(RESEND_S, self._timeout_s / 3):
                feed.request_id, feed.asked_s = next(self._ids), now_s
                digest = self._configuration.digest
                request = m.Changes(feed.request_id, digest, self._namespace, b"", False, feed.id, feed.after)
                self._peers.send([((node,), request)])
        await self._peers.heard(wait_s)

    def _receive(self, node: int, reply: m.AnyReply) -> None:
        feed = self._feeds.get(node)
        if feed is None or reply.id != feed.request_id or not isinstance(reply, m.ChangesReply):
            return
        feed.unconfirmed.update(header for header in reply.headers if hash(header) not in self._reported)
        if reply.lost or len(feed.unconfirmed) > UNCONFIRMED_MAX:
            del self._feeds[node]
            return
        feed.after = reply.following if feed.id else max(0, reply.following - REWIND)
        feed.id, feed.request_id = reply.feed, 0
        if not reply.more:
            feed.complete_s = feed.asked_s

    def _confirmed(self, current: set[int]) -> list[bytes]:
        """Return the headers that may be complete writes, and forget them.

        f+1 correct nodes store a complete write. So if q of the `current` nodes do not name a header, it is none yet.
        """
        configuration = self._configuration
        feeds = self._feeds
        found = []
        for raw in set[bytes]().union(*(feeds[node].unconfirmed for node in current)):
            try:
                header = parse_header(raw)
            except Malformed:
                continue  # It stays, and counts against the lying node's limit.
            members = current.intersection(configuration.group_of(header.slot).members)
            silent = sum(raw not in feeds[node].unconfirmed for node in members)
            if header.namespace == self._namespace and silent < configuration.q:
                found.append(raw)
                self._reported[hash(raw)] = None
        for feed in feeds.values():
            feed.unconfirmed.difference_update(found)
        while len(self._reported) > REPORTED_MAX:
            self._reported.popitem(last=False)
        return found


@contextlib.asynccontextmanager
async def follow(
    configuration: Configuration,
    key: SigningKey | None,
    namespace: str,
    report: Callable[[list[bytes]], None],
    *,
    timeout_s: float,
) -> AsyncIterator[FeedFollower]:
    """Yield a follower that reports all writes from now on, and some earlier ones. Raises Unavailable."""
    async with Peers(configuration, range(len(configuration.nodes)), key) as peers:
        follower = FeedFollower(configuration, peers, namespace, report, timeout_s)
        await follower.begin()
        task = asyncio.create_task(follower.keep_up())
        try:
            yield follower
        finally:
            task.cancel()
            await asyncio.wait([task])
        if not task.cancelled():
            task.result()
