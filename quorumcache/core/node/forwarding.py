"""Mode primary: passes the entries that a node took from clients on to the rest of their group (§10)."""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from quorumcache.core import messages as m
from quorumcache.core.config.model import Configuration
from quorumcache.core.model import header_slot
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.round_trips import VALUE_COST, RoundTrips

#: The most entries that wait for one peer. Beyond that, the oldest are left to anti-entropy.
FORWARD_QUEUE_MAX: Final = 65_536
FORWARD_COUNT_MAX: Final = 256
FORWARD_BYTES_MAX: Final = 1 << 20
#: A peer gets its entries again if it is silent for this time, and for longer than it usually takes. The time doubles
#: with each attempt.
SILENCE_US: Final = 500_000
SILENCE_US_MAX: Final = 5_000_000
#: After that longest silence, a larger request is not repeated. A slow link may never carry it in time.
REPEATED_BYTES_MAX: Final = 32 << 10


class _Sender(Protocol):
    """The node whose entries are forwarded."""

    configuration: Configuration
    index: int
    slots: Slots


class _Queue:
    __slots__ = ("in_flight", "request_id", "resend_us", "sent_bytes", "sent_us", "silence_us", "trips", "waiting")

    def __init__(self, op_time_us: int) -> None:
        #: Slot -> when it began to wait, oldest first. Only a slot's latest entry is sent.
        self.waiting: OrderedDict[bytes, int] = OrderedDict()
        self.in_flight: dict[bytes, int] = {}
        self.request_id = 0
        self.sent_bytes = 0
        self.sent_us = 0
        self.resend_us = 0
        self.silence_us = SILENCE_US
        self.trips = RoundTrips(1, 0, op_time_us)  # The round trips to this peer.


class Forwarding:
    """Sends entries from clients to the other members of their groups, one request at a time to each.

    The driver sends the requests in `outbox`, passes replies to `receive`, and calls `wake`.
    """

    def __init__(self, node: _Sender, *, first_id: int = 0) -> None:
        self.node = node
        self.outbox: list[tuple[tuple[int, ...], m.Request]] = []
        self.forwarded_count = 0
        #: How many entries were left to anti-entropy because a queue was full, or a peer too slow.
        self.left_count = 0
        #: Called when an idle forwarder gets work, so that the driver calls `wake` again.
        self.on_work: Callable[[], None] | None = None
        self._is_resting = True
        self._next_id = first_id
        self._queues: dict[int, _Queue] = {}

    def note(self, slot: bytes, members: Iterable[int], now_us: int) -> None:
        """Queue the changed `slot` for the other `members` of its group."""
        for peer in members:
            if peer == self.node.index:
                continue
            queue = self._queues.get(peer)
            if queue is None:
                queue = self._queues[peer] = _Queue(self.node.configuration.op_time_us)
            if slot not in queue.waiting:
                queue.waiting[slot] = now_us
                if len(queue.waiting) > FORWARD_QUEUE_MAX:
                    queue.waiting.popitem(last=False)
                    self.left_count += 1
        if self._is_resting and self.on_work is not None:
            self._is_resting = False
            self.on_work()

    def rests(self) -> bool:
        """Return whether the forwarder is idle. If so, the driver need not call `wake` until `on_work` is called."""
        self._is_resting = self.is_idle
        return self._is_resting

    @property
    def is_idle(self) -> bool:
        """Return whether no entry is queued or unconfirmed."""
        return not any(queue.waiting or queue.in_flight for queue in self._queues.values())

    def is_wanted(self, request_id: int) -> bool:
        """Return whether a request is the latest one for its peer. That one replaces all earlier ones."""
        return any(queue.request_id == request_id for queue in self._queues.values())

    def lag(self, now_us: int) -> dict[int, tuple[int, int]]:
        """Return for each peer how many entries it has not confirmed, and the age of the oldest in microseconds."""
        found = {}
        for peer, queue in self._queues.items():
            count = len(queue.waiting) + len(queue.in_flight)
            if count:
                since = [next(iter(queue.waiting.values()))] if queue.waiting else []
                found[peer] = (count, now_us - min([*since, *queue.in_flight.values()]))
        return found

    def wake(self, now_us: int) -> None:
        """Send queued entries, and repeat those that a silent peer has not confirmed."""
        for peer, queue in self._queues.items():
            if queue.in_flight:
                if now_us < queue.resend_us:
                    continue
                if queue.silence_us == SILENCE_US_MAX and queue.sent_bytes > REPEATED_BYTES_MAX:
                    self.left_count += len(queue.in_flight)
                    queue.in_flight = {}
                # The slots go back into the queue, so the peer gets their latest entries.
                queue.silence_us = min(2 * queue.silence_us, SILENCE_US_MAX)
                self._put_back(queue)
            if queue.waiting and now_us >= queue.resend_us:
                self._send(peer, queue, now_us)

    def _put_back(self, queue: _Queue) -> None:
        for slot, since_us in reversed(queue.in_flight.items()):
            queue.waiting[slot] = since_us
            queue.waiting.move_to_end(slot, last=False)
        queue.in_flight = {}
        queue.request_id = 0

    def _send(self, peer: int, queue: _Queue, now_us: int) -> None:
        slots = self.node.slots
        going: list[StoredEntry] = []
        size = 0
        while queue.waiting and len(queue.in_flight) < FORWARD_COUNT_MAX and size < FORWARD_BYTES_MAX:
            slot, since_us = queue.waiting.popitem(last=False)
            stored = slots.current.get(slot)
            if stored is None or stored.batch.origin.grants_count or not stored.salted:
                continue  # The entry is gone, or its value is only on disk. Anti-entropy covers that case.
            size += len(stored.header) + len(stored.salted)
            going.append(stored)
            queue.in_flight[slot] = since_us
        if not going:
            return
        bundles = bundles_of(going)
        # The reply has its codes in the order of the bundles' items.
        in_order = [header_slot(item.header) for bundle in bundles for item in bundle.items]
        queue.in_flight = {slot: queue.in_flight[slot] for slot in in_order}
        self._next_id = (self._next_id + 1) & ((1 << 63) - 1)
        queue.request_id = self._next_id
        queue.sent_bytes = size
        queue.sent_us = now_us
        queue.resend_us = now_us + max(queue.silence_us, queue.trips.late_us((0,), VALUE_COST * len(going)))
        self.outbox.append(((peer,), m.Forward(self._next_id, self.node.configuration.digest, bundles)))

    def receive(self, peer: int, reply: m.Reply, now_us: int) -> None:
        """Take a peer's confirmation."""
        queue = self._queues.get(peer)
        if queue is None or not queue.request_id or reply.id != queue.request_id:
            return
        if not isinstance(reply, m.ForwardReply) or len(reply.codes) != len(queue.in_flight):
            return  # A rejection or an invalid reply counts as silence.
        queue.trips.heard(0, now_us - queue.sent_us, VALUE_COST * len(reply.codes))
        self.forwarded_count += reply.codes.count(m.OK)
        # Only temporary refusals are tried again. A peer may deny an entry because of its own limits or epoch.
        queue.in_flight = {
            slot: at
            for (slot, at), code in zip(queue.in_flight.items(), reply.codes, strict=True)
            if code in (m.AHEAD, m.BUSY, m.FULL)
        }
        if queue.in_flight:
            self._put_back(queue)
            queue.resend_us = now_us + queue.silence_us
        else:
            queue.request_id = 0
            queue.silence_us = SILENCE_US
            queue.resend_us = 0
            if queue.waiting:
                self._send(peer, queue, now_us)


def bundles_of(entries: Iterable[StoredEntry]) -> list[m.Bundle]:
    """Return `entries` as one bundle for each batch.

    A bundle carries the batch's leaves if it has at least half of the batch's entries. Otherwise each has its path.
    """
    batches: dict[int, list[StoredEntry]] = {}
    for stored in entries:
        batches.setdefault(id(stored.batch), []).append(stored)
    bundles = []
    for of_batch in batches.values():
        batch = of_batch[0].batch
        if batch.leaves and 64 * len(of_batch) >= len(batch.leaves):
            items = [m.Item(stored.position, stored.header, stored.salted) for stored in of_batch]
            bundles.append(m.Bundle(batch.certificate, batch.leaves, items))
        else:
            items = [m.Item(e.position, e.header, e.salted, e.path) for e in (stored.entry() for stored in of_batch)]
            bundles.append(m.Bundle(batch.certificate, b"", items))
    return bundles
