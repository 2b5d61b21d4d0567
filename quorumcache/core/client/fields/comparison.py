"""Compares the fields that nodes report for one key (§6).

For each field, it finds the highest entry among q nodes that hold the key's generation. Nodes send a small key or a
small difference whole. Otherwise they send an outline, which has one digest for each bucket of fields. If q nodes
report the same digest for a bucket, one of them lists its fields. Otherwise q nodes list them.
"""

from collections.abc import Collection
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.core.client.fields.difference import BucketHints, Shown
from quorumcache.core.client.fields.views import KeyView, verify_once
from quorumcache.core.client.operation import Operation
from quorumcache.core.config import Group
from quorumcache.core.model import Entry, Malformed, header_slot
from quorumcache.core.round_trips import VALUE_COST
from quorumcache.core.types.base import KEY_FIELDS_MAX, generation_of
from quorumcache.core.types.checkpoints import (
    is_checkpoint_slot,
)
from quorumcache.core.types.digests import bucket_of
from quorumcache.core.types.ranges import Range

#: The cost of a listing to its node.
LISTING_COST: Final = VALUE_COST * 256

#: slot -> its highest entry, and the nodes that showed that entry
Tops = dict[bytes, tuple[Shown, set[int]]]


class _Listing:
    """One node's answer to `Fields`, page by page."""

    __slots__ = ("after", "asked_us", "buckets", "digests", "id", "known", "node")

    def __init__(self, request_id: int, node: int, buckets: bytes, known: bytes, now_us: int) -> None:
        self.asked_us = now_us
        self.id = request_id
        self.node = node
        self.buckets = buckets
        self.known = known
        self.after = b""
        self.digests: list[bytes] = []


class BucketComparison:
    """Compares the buckets in the range `here` of one key.

    Replies go to `owner`. `pool` has all verified entries by digest. Nodes need not list those, nor `hints`.
    """

    __slots__ = (
        "_asked",
        "_context",
        "_group",
        "_hints",
        "_listings",
        "_owner",
        "_pool",
        "_range",
        "_slot",
        "hedge_us",
    )

    def __init__(
        self,
        owner: Operation,
        context: ClientContext,
        group: Group,
        slot: bytes,
        pool: dict[bytes, Entry],
        hints: BucketHints,
        here: Range,
    ) -> None:
        self._owner = owner
        self._context = context
        self._group = group
        self._range = here
        self._slot = slot
        self._pool = pool
        self._hints = hints
        self._listings: dict[int, _Listing] = {}
        self._asked: dict[int, dict[int, int]] = {}  # bucket -> node -> when the node was asked
        #: When to check whether a listing is late, or 0.
        self.hedge_us = 0

    @property
    def requests(self) -> list[int]:
        """Return the ids of the unanswered requests."""
        return list(self._listings)

    def compare(self, holders: dict[int, KeyView], now_us: int) -> tuple[dict[bytes, Shown], Tops] | None:
        """Return the fields of buckets on which q `holders` agree, and the highest entries of the other fields.

        If listings are missing, ask for them and return None.
        """
        q = self._context.configuration.q
        settled: dict[bytes, Shown] = {}
        tops: Tops = {}
        if all(view.buckets is None for view in holders.values()):
            return _compare_fields(holders)
        wanted: dict[int, set[int]] = {}
        missing = False
        for view in holders.values():
            view.sum_up()
        if self._context.type_of(self._slot).replaces:
            return self._compare_whole(holders, now_us)
        for number in self._range.buckets:
            sums = [view.sums.get(number, b"") for view in holders.values()]
            if not any(sums):
                continue
            most = max(sums, key=sums.count)
            if sums.count(most) >= q:
                nodes = [node for node, view in holders.items() if view.sums.get(number, b"") == most]
                listed = next((node for node in nodes if number in holders[node].listed), None)
                if most and listed is None:
                    missing = True
                    self._want(wanted, number, nodes, now_us, everyone=False)
                elif most and listed is not None:
                    settled.update(holders[listed].in_bucket(number))
                continue
            lists = [node for node, view in holders.items() if number in view.listed or number not in view.sums]
            if len(lists) >= q:
                for node in lists:
                    _collect(tops, node, holders[node].in_bucket(number))
                continue
            missing = True
            others = [node for node in holders if node not in lists]
            # Ask one node first. The others then need not send the entries that it listed.
            anyone = any(number in view.listed for view in holders.values())
            self._want(wanted, number, others, now_us, everyone=anyone)
        for node, numbers in wanted.items():
            self._list(node, bytes(sorted(numbers)), now_us)
        return None if missing else (settled, tops)

    def _compare_whole(self, holders: dict[int, KeyView], now_us: int) -> tuple[dict[bytes, Shown], Tops] | None:
        """Like `compare`, for types whose fields replace each other.

        A node may lack a field because a field in another bucket replaced it. So buckets from different times or
        different quorums must not be combined. Either all holders agree on all buckets, or q of them list the whole
        key.
        """
        first = next(iter(holders.values())).sums
        listing = [node for node, view in holders.items() if view.listed.issuperset(view.sums)]
        if all(view.sums == first for view in holders.values()):
            if listing:
                return holders[listing[0]].all_fields(), {}
            everyone = False
        elif len(listing) >= self._context.configuration.q:
            tops: Tops = {}
            for node in listing:
                _collect(tops, node, holders[node].all_fields())
            return {}, tops
        else:
            everyone = True
        wanted: dict[int, set[int]] = {}
        self._want(wanted, 0, [node for node in holders if node not in listing], now_us, everyone=everyone)
        for node in wanted:
            self._list(node, bytes(range(256)), now_us)
        return None

    def _want(self, wanted: dict[int, set[int]], number: int, nodes: list[int], now_us: int, *, everyone: bool) -> None:
        """Choose which of `nodes` to ask for bucket `number`, and add that to `wanted` (node -> buckets).

        With `everyone`, choose all that were not asked yet. Otherwise choose one, if all that were asked are late.
        """
        asked = self._asked.setdefault(number, {})
        late_us = self._context.late_us(self._group, LISTING_COST) if asked else 0
        late = all(now_us - at_us >= late_us for node, at_us in asked.items() if node in nodes)
        if not everyone and not late:
            return
        left = [node for node in self._context.ranking.every(self._group) if node in nodes and node not in asked]
        for node in left if everyone else left[:1]:
            wanted.setdefault(node, set()).add(number)
            asked[node] = now_us

    def is_late(self, now_us: int) -> bool:
        """Return True once if a listing is late, so that the caller compares again."""
        if not self.hedge_us or now_us < self.hedge_us:
            return False
        self.hedge_us = 0
        return True

    def forget(self, node: int) -> None:
        """Drop all requests to `node`."""
        for asked in self._asked.values():
            asked.pop(node, None)
        for request_id, listing in list(self._listings.items()):
            if listing.node == node:
                del self._listings[request_id]
                self._context.forget(request_id)

    # --- listings ---

    def _list(self, node: int, buckets: bytes, now_us: int) -> None:
        chosen = set(buckets)
        known = [digest[:8] for digest, e in self._pool.items() if bucket_of(header_slot(e.header)) in chosen]
        known += [hint.digest[:8] for hint in self._hints.for_node(node) if bucket_of(hint.slot) in chosen]
        request_id = self._context.new_id(self._owner)
        listing = _Listing(request_id, node, buckets, b"".join(known[: m.FIELDS_KNOWN_MAX]), now_us)
        self._listings[request_id] = listing
        self._send(listing)
        self.hedge_us = now_us + self._context.late_us(self._group, LISTING_COST)
        self._owner.deadline_us = min(self._owner.deadline_us, self.hedge_us)

    def _send(self, listing: _Listing) -> None:
        digest = self._context.configuration.digest
        request = m.Fields(listing.id, digest, self._slot, listing.buckets, listing.after, listing.known)
        self._context.send((listing.node,), request)

    def resend(self) -> None:
        """Send the unanswered requests again."""
        for listing in self._listings.values():
            self._send(listing)

    def take(self, request_id: int, node: int, view: KeyView | None, reply: m.FieldsReply, now_us: int) -> bool | None:
        """Take one page of a listing. Raises Malformed for a lie.

        Return None if nobody waits for the page, False if the node's view is out of date, and True otherwise.
        """
        listing = self._listings.get(request_id)
        if listing is None or listing.node != node:
            return None
        del self._listings[request_id]
        self._context.forget(request_id)
        self._context.trips.heard(node, now_us - listing.asked_us, LISTING_COST)
        if view is None:
            return None
        if reply.generation != view.version:
            return False
        for entry in reply.entries:
            entry = verify_once(self._pool, self._context.verifier, entry, self._slot)
            if header_slot(entry.header) == self._slot:
                raise Malformed("a base among the fields")
        listing.digests += [reply.digests[at : at + 32] for at in range(0, len(reply.digests), 32)]
        # The bound is generous: fields that nodes have already promised can take a key above `KEY_FIELDS_MAX`.
        if len(listing.digests) > 4 * KEY_FIELDS_MAX:
            raise Malformed("a listing with too many fields")
        if reply.more:
            last = self._field_with(listing.digests[-1]) if listing.digests else None
            after = b"" if last is None else header_slot(last.header)
            if (bucket_of(after), after) <= (bucket_of(listing.after) if listing.after else -1, listing.after):
                raise Malformed("a listing that does not advance")
            listing.after = after
            listing.id = self._context.new_id(self._owner)
            listing.asked_us = now_us
            self._listings[listing.id] = listing
            self._send(listing)
        else:
            return self._finish(listing, view, now_us)
        return True

    def _field_with(self, digest: bytes) -> Shown | None:
        return self._pool.get(digest) or self._hints.by_digest.get(digest)

    def _finish(self, listing: _Listing, view: KeyView, now_us: int) -> bool:
        """Store a complete listing in `view`.

        Return False if the key's fields replace each other, and the key may have changed between the listing's pages.
        """
        if listing.known and not all(map(self._field_with, listing.digests)):
            # The node left out an entry that the client lacks. It need not be lying: `known` has only 8 bytes of each
            # digest, and an attacker can make those collide. Ask again for all entries.
            again = _Listing(self._context.new_id(self._owner), listing.node, listing.buckets, b"", now_us)
            self._listings[again.id] = again
            self._send(again)
            return True
        fields: dict[bytes, Shown] = {}
        chosen = set(listing.buckets)
        for digest in listing.digests:
            entry = self._field_with(digest)
            if entry is None:
                raise Malformed("a listing that has a digest without its entry")
            slot = header_slot(entry.header)
            if bucket_of(slot) not in chosen or generation_of(entry.header) != view.generation:
                raise Malformed("a listing of other fields than were asked for")
            if is_checkpoint_slot(slot) and entry is not view.checkpoint:
                return False
            fields[slot] = entry
        before = view.buckets
        view.take_buckets(chosen, fields)
        # A single page shows the key at one moment. Several pages do so only if they still match the outline.
        has_changed_between_pages = listing.after and view.sums != before
        return not (has_changed_between_pages and self._context.type_of(self._slot).replaces)


def unanimous(views: Collection[KeyView], q: int) -> KeyView | None:
    """Return a view that q of `views` equal in base and all fields, or None. Outlines equal nothing."""
    whole = [view for view in views if view.buckets is None]
    for view in whole[: max(0, len(whole) - q + 1)]:
        if sum(other.base is view.base and other.fields == view.fields for other in whole) >= q:
            return view
    return None


def _compare_fields(holders: dict[int, KeyView]) -> tuple[dict[bytes, Shown], Tops]:
    """Return the fields that all `holders` show, and the highest entries of the other fields."""
    common, *others = [view.fields for view in holders.values()]
    for fields in others:
        common = {slot: entry for slot, entry in common.items() if fields.get(slot) is entry}
    tops: Tops = {}
    for node, view in holders.items():
        _collect(tops, node, {slot: entry for slot, entry in view.fields.items() if slot not in common})
    return common, tops


def _collect(tops: Tops, node: int, fields: dict[bytes, Shown]) -> None:
    """Merge the `fields` of `node` into `tops`."""
    for slot, entry in fields.items():
        top = tops.get(slot)
        if top is None or top[0].stamp < entry.stamp:
            tops[slot] = (entry, {node})
        elif top[0].header == entry.header:
            top[1].add(node)
