"""Holds requests for changes until there is a change to report (§4, watch).

The driver calls `due` after entries were stored, and from time to time. It answers the returned requests as if they had
just arrived, which checks the client's rights again.
"""

from collections.abc import Hashable
from typing import Final

import msgspec

from quorumcache.core import messages as m
from quorumcache.core.model import SLOT_AT
from quorumcache.core.node.store.feed import Feed

#: The most requests that a node holds, in all and for one client's key. It answers further ones at once.
HELD_MAX: Final = 16_384
HELD_BY_CLIENT_MAX: Final = 4_096
#: The most different lengths of watched prefixes in one namespace. Each length costs time at every write.
LENGTHS_MAX: Final = 32


class HeldWatch[A: Hashable](msgspec.Struct, eq=False):
    """A request that waits. `asker` is the session that it came in, `client` the key that the session has proven."""

    asker: A
    client: bytes
    request: m.Changes
    until_us: int


class HeldWatches[A: Hashable]:
    """The requests for changes that one node holds."""

    def __init__(self) -> None:
        #: (asker, request's id) -> the request, in the order in which they end.
        self._held: dict[tuple[A, int], HeldWatch[A]] = {}
        #: Namespace -> length of a prefix, None for whole keys -> prefix or key -> the requests that wait for it.
        self._spaces: dict[bytes, dict[int | None, dict[bytes, dict[tuple[A, int], HeldWatch[A]]]]] = {}
        #: Client's key -> the number of its requests.
        self._counts: dict[bytes, int] = {}
        self._feed: Feed | None = None
        #: The number of the next change in the feed that `due` has to examine.
        self._seen = 0

    def __len__(self) -> int:
        return len(self._held)

    def has_news(self, feed: Feed) -> bool:
        """Return whether something was stored that `due` has not looked at."""
        return feed.head != self._seen or feed is not self._feed

    def hold(self, asker: A, client: bytes, request: m.Changes, reply: m.ChangesReply, feed: Feed, now_us: int) -> bool:
        """Hold the request instead of sending `reply`, and return whether it is held.

        That happens if the asker wants it, the reply has no news, and there is room.
        """
        if request.id < m.HELD_IDS or not request.feed or reply.headers or reply.lost or reply.more:
            return False
        place = asker, request.id
        self._remove(place)  # The client may have sent this request before.
        if not self._held:
            self._feed = feed
            self._seen = reply.following
        lengths = self._spaces.get(request.namespace, {})
        length = None if request.whole else len(request.prefix)
        if (
            feed is not self._feed
            or len(self._held) >= HELD_MAX
            or self._counts.get(client, 0) >= HELD_BY_CLIENT_MAX
            or (length not in lengths and len(lengths) >= LENGTHS_MAX)
        ):
            return False
        request = msgspec.structs.replace(request, after=reply.following)
        self._held[place] = held = HeldWatch(asker, client, request, now_us + m.HELD_US)
        self._counts[client] = self._counts.get(client, 0) + 1
        by_length = self._spaces.setdefault(request.namespace, {}).setdefault(length, {})
        by_length.setdefault(request.prefix, {})[place] = held
        return True

    def forget(self, asker: A) -> None:
        """Drop all requests of `asker`, whose session has ended."""
        for place in [place for place in self._held if place[0] == asker]:
            self._remove(place)

    def due(self, feed: Feed | None, now_us: int) -> list[HeldWatch[A]]:
        """Remove and return the requests that are to be answered now. `feed` is None if the node serves no epoch."""
        found: dict[tuple[A, int], HeldWatch[A]] = {}
        seen = self._seen
        if feed is None or feed is not self._feed or feed.tail > seen:
            found.update(self._held)  # The epoch has ended, or more was stored than the feed keeps.
        else:
            while self._seen < feed.head:
                headers = feed.since(self._seen)
                self._seen += len(headers)
                for header in headers:
                    self._find(header, found)
        for place, held in self._held.items():
            if held.until_us > now_us:
                break
            found[place] = held
        for place, held in found.items():
            self._remove(place)
            if held.request.after < seen:
                held.request = msgspec.structs.replace(held.request, after=seen)
        return list(found.values())

    def _find(self, header: bytes, found: dict[tuple[A, int], HeldWatch[A]]) -> None:
        """Add the requests that wait for a change of this header's key."""
        key_at = SLOT_AT + 3 + header[SLOT_AT]
        lengths = self._spaces.get(header[SLOT_AT + 1 : key_at - 2])
        if lengths is None:
            return
        key = header[key_at : key_at + (header[key_at - 2] << 8 | header[key_at - 1])]
        for length, watched in lengths.items():
            if (here := watched.get(key[:length])) is not None:
                found.update(here)

    def _remove(self, place: tuple[A, int]) -> None:
        held = self._held.pop(place, None)
        if held is None:
            return
        self._counts[held.client] -= 1
        if not self._counts[held.client]:
            del self._counts[held.client]
        request = held.request
        length = None if request.whole else len(request.prefix)
        lengths = self._spaces[request.namespace]
        watched = lengths[length]
        del watched[request.prefix][place]
        # Remove empty tables, or a client could fill the memory with them.
        if not watched[request.prefix]:
            del watched[request.prefix]
        if not watched:
            del lengths[length]
        if not lengths:
            del self._spaces[request.namespace]
