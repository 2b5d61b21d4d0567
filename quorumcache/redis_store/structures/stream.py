"""A stream with its consumer groups, in one tree.

| section | key | value |
|---|---|---|
| e | entry id | the entry's fields and values |
| f | empty | `StreamTotals` |
| g | group | `GroupPosition` |
| h, group, c | consumer | `Consumer` |
| h, group, p | id of a pending entry | `PendingDelivery` |
| h, group, q, consumer | id of a pending entry | empty |

An entry is *pending* from its delivery to a consumer until XACK. An id has 16 bytes: milliseconds, then a sequence
number. So ids compare as bytes, and an id with a zero byte appended is a bound just above it.
"""

from typing import Annotated, Final

import msgspec

from quorumcache.redis_store.errors import DAMAGED, ErrorReply
from quorumcache.redis_store.structures.tree import Item, PagedMap, PageSource, Section, decoded

Id = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
ID_MIN: Final = bytes(16)
ID_MAX: Final = b"\xff" * 16
_STREAM_COUNT_MAX: Final = (1 << 63) - 1


class StreamTotals(msgspec.Struct, array_like=True):
    """The facts that outlive a stream's entries."""

    last_id: Id = ID_MIN
    #: The highest id that XDEL has deleted.
    deleted_id: Id = ID_MIN
    added: _Count = 0


class GroupPosition(msgspec.Struct, array_like=True):
    """How far a group has read."""

    last_id: Id
    #: How many entries were ever added up to `last_id`, or None if that is unknown.
    read: _Count | None


class Consumer(msgspec.Struct, array_like=True):
    """When a consumer last asked for entries, and when it last got some (-1 for never)."""

    seen_ms: int
    active_ms: int = -1


class PendingDelivery(msgspec.Struct, array_like=True):
    """The latest delivery of a pending entry, and the number of its deliveries."""

    consumer: bytes
    at_ms: int
    count: _Count


_FIELDS: Final = msgspec.msgpack.Decoder(list[bytes])
_STREAM_TOTALS: Final = msgspec.msgpack.Decoder(StreamTotals)
_POSITION: Final = msgspec.msgpack.Decoder(GroupPosition)
_CONSUMER: Final = msgspec.msgpack.Decoder(Consumer)
_DELIVERY: Final = msgspec.msgpack.Decoder(PendingDelivery)
_encode = msgspec.msgpack.encode


def _with_length(name: bytes) -> bytes:
    return len(name).to_bytes(4) + name


def _between(section: Section, low: bytes, high: bytes, count: int, *, reverse: bool = False) -> list[Item]:
    start = section.rank(low)
    stop = section.rank(high + b"\0")
    found = section.items(max(start, stop - count), stop) if reverse else section.items(start, min(stop, start + count))
    if any(len(id_) != len(ID_MIN) for id_, _ in found):
        raise ErrorReply(DAMAGED)
    return found[::-1] if reverse else found


class Stream:
    """Entries in the order of their ids. After a change of `totals`, call `write_totals`."""

    def __init__(self, pages: PageSource, body: bytes = b"") -> None:
        self.tree = PagedMap(pages, body)
        self.entries = Section(self.tree, b"e")
        self.positions = Section(self.tree, b"g")
        self.totals = decoded(_STREAM_TOTALS, self.tree.get(b"f") or b"") if body else StreamTotals()

    def write_totals(self) -> None:
        self.tree.put(b"f", _encode(self.totals))

    def add(self, id_: bytes, fields: list[bytes]) -> None:
        """Append an entry, whose id has to be above `totals.last_id`."""
        self.entries.put(id_, _encode(fields))
        self.totals.last_id = id_
        self.totals.added = min(self.totals.added + 1, _STREAM_COUNT_MAX)

    def find(self, ids: list[bytes]) -> dict[bytes, list[bytes]]:
        """Return the fields and values of all entries with `ids` that exist."""
        self.entries.prefetch(ids)
        return {id_: decoded(_FIELDS, data) for id_ in ids if (data := self.entries.get(id_)) is not None}

    def range(self, low: bytes, high: bytes, count: int, *, reverse: bool = False) -> list[tuple[bytes, list[bytes]]]:
        """Return up to `count` entries with ids from `low` to `high` inclusive."""
        return [
            (id_, decoded(_FIELDS, data)) for id_, data in _between(self.entries, low, high, count, reverse=reverse)
        ]

    def end_id(self, *, last: bool) -> bytes:
        """Return the id of the first or last entry, or `ID_MIN` if there is none."""
        return next((id_ for id_, _ in _between(self.entries, ID_MIN, ID_MAX, 1, reverse=last)), ID_MIN)

    def group(self, name: bytes) -> ConsumerGroup | None:
        data = self.positions.get(name)
        return None if data is None else ConsumerGroup(self, name, decoded(_POSITION, data))

    def groups(self) -> list[ConsumerGroup]:
        return [ConsumerGroup(self, name, decoded(_POSITION, data)) for name, data in self.positions.items()]

    def put_position(self, group: bytes, position: GroupPosition) -> None:
        """Create a group, or move it."""
        self.positions.put(group, _encode(position))

    def has_gap_from(self, id_: bytes) -> bool:
        """Return whether XDEL has deleted an entry with `id_` or a higher one."""
        return ID_MIN != self.totals.deleted_id >= id_

    def added_until(self, id_: bytes) -> int | None:
        """Return how many entries were ever added up to `id_`, or None in the cases in which Redis cannot tell."""
        totals = self.totals
        length = len(self.entries)
        first = self.end_id(last=False)
        if not totals.added or (not length and id_ <= totals.last_id):
            return totals.added
        if ID_MIN < id_ < totals.deleted_id:
            return None
        if id_ == totals.last_id:
            return totals.added
        if id_ <= first and not self.has_gap_from(first):
            return totals.added - length + (id_ == first)
        return None


class ConsumerGroup:
    """A consumer group of `stream`."""

    def __init__(self, stream: Stream, name: bytes, position: GroupPosition) -> None:
        self.stream = stream
        self.name = name
        self.position = position
        self._prefix = b"h" + _with_length(name)
        self._consumers = Section(stream.tree, self._prefix + b"c")
        self._deliveries = Section(stream.tree, self._prefix + b"p")

    def advance(self, ids: list[bytes]) -> None:
        """Move past the entries with `ids`, which follow the group's position."""
        stream = self.stream
        last_id = self.position.last_id
        read = self.position.read
        first = stream.end_id(last=False)
        for id_ in ids:
            if read is not None and last_id >= first and not stream.has_gap_from(last_id):
                read = min(read + 1, _STREAM_COUNT_MAX)
            else:
                read = stream.added_until(id_) if id_ in (first, ids[-1]) else None
            last_id = id_
        self.position = GroupPosition(last_id, read)
        stream.put_position(self.name, self.position)

    def lag(self) -> int | None:
        """Return how many entries the group has not read, or None in the cases in which Redis cannot tell."""
        stream = self.stream
        last_id = self.position.last_id
        read = self.position.read
        if not stream.entries or max(last_id, stream.totals.deleted_id) < stream.end_id(last=False):
            return len(stream.entries)
        if read is None or stream.has_gap_from(last_id):
            read = stream.added_until(last_id)
        return None if read is None else stream.totals.added - read

    def destroy(self) -> None:
        self.stream.positions.pop(self.name)
        Section(self.stream.tree, self._prefix).delete_range()

    # --- consumers ---

    def consumer(self, name: bytes) -> Consumer | None:
        data = self._consumers.get(name)
        return None if data is None else decoded(_CONSUMER, data)

    def consumers(self) -> dict[bytes, Consumer]:
        return {name: decoded(_CONSUMER, data) for name, data in self._consumers.items()}

    def put_consumer(self, name: bytes, consumer: Consumer) -> None:
        self._consumers.put(name, _encode(consumer))

    def delete_consumer(self, name: bytes) -> int:
        """Delete a consumer with its deliveries. Return their number."""
        self._consumers.pop(name)
        return self.acknowledge([id_ for id_, _ in self.pending_ids(name).items()])

    # --- pending entries ---

    def pending_ids(self, consumer: bytes | None = None) -> Section:
        """Return the section whose keys are the pending ids of a consumer, or of the whole group."""
        if consumer is None:
            return self._deliveries
        return Section(self.stream.tree, self._prefix + b"q" + _with_length(consumer))

    def pending(
        self, low: bytes, high: bytes, count: int, consumer: bytes | None = None
    ) -> dict[bytes, PendingDelivery]:
        """Return up to `count` deliveries with ids from `low` to `high` inclusive."""
        return self.deliveries([id_ for id_, _ in _between(self.pending_ids(consumer), low, high, count)])

    def deliveries(self, ids: list[bytes]) -> dict[bytes, PendingDelivery]:
        """Return the deliveries of all `ids` that are pending."""
        self._deliveries.prefetch(ids)
        return {id_: decoded(_DELIVERY, data) for id_ in ids if (data := self._deliveries.get(id_)) is not None}

    def deliver(self, deliveries: dict[bytes, PendingDelivery]) -> None:
        """Make entries pending, or replace their earlier deliveries."""
        self.acknowledge(list(deliveries))
        for (id_, delivery), key in zip(deliveries.items(), self._consumer_keys(deliveries), strict=True):
            delivery.count = min(delivery.count, _STREAM_COUNT_MAX)
            self._deliveries.put(id_, _encode(delivery))
            self.stream.tree.put(key)

    def acknowledge(self, ids: list[bytes]) -> int:
        """Delete the deliveries of `ids`. Return how many there were."""
        found = self.deliveries(ids)
        for id_, key in zip(found, self._consumer_keys(found), strict=True):
            self._deliveries.pop(id_)
            self.stream.tree.pop(key)
        return len(found)

    def _consumer_keys(self, deliveries: dict[bytes, PendingDelivery]) -> list[bytes]:
        """Return the keys of `deliveries` in their consumers' sections, and load the pages of these keys."""
        keys = [self._prefix + b"q" + _with_length(each.consumer) + id_ for id_, each in deliveries.items()]
        self.stream.tree.prefetch(keys)
        return keys
