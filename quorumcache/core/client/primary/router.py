"""Picks the reads and writes of mode primary out of a client's queues, and starts them in batches (§10)."""

from collections.abc import Iterable
from itertools import batched, repeat
from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.core.client.pending_write import PendingWrite
from quorumcache.core.client.primary.read import GetBatch
from quorumcache.core.client.primary.write import PutBatch
from quorumcache.core.config.model import PRIMARY
from quorumcache.core.model import BATCH_COUNT_MAX


class PrimaryRouter:
    """Starts the operations of namespaces in mode primary. `bool(router)` is False if there are none."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        #: The slot prefix of a namespace -> how many nodes have to store a write.
        self._acks: dict[bytes, int] = {}
        for info in context.configuration.namespaces:
            if info.mode == PRIMARY:
                name = info.name.encode("ascii")
                self._acks[bytes((len(name),)) + name] = info.ack
        self._prefixes = tuple(self._acks)

    def takes_any(self, slots: Iterable[bytes]) -> bool:
        """Return whether any of `slots` is in a namespace of mode primary."""
        return bool(self._prefixes) and any(map(bytes.startswith, slots, repeat(self._prefixes)))

    def reads(self, reads: dict[bytes, list[Any]], full: bool, now_us: int) -> dict[bytes, list[Any]]:
        """Start the reads of mode primary, and return the others."""
        configuration = self._context.configuration
        others: dict[bytes, list[Any]] = {}
        orders: dict[tuple[int, ...], list[bytes]] = {}
        for slot, tokens in reads.items():
            if slot[: 1 + slot[0]] in self._acks:
                orders.setdefault(configuration.order_of_shard(configuration.shard_of(slot)), []).append(slot)
            else:
                others[slot] = tokens
        for order, slots in orders.items():
            for part in map(list, batched(slots, m.READ_SLOTS_MAX)):
                self._context.schedule(
                    GetBatch(self._context, order, part, [reads[slot] for slot in part], full, now_us)
                )
        return others

    def writes(self, ready: dict[bytes, PendingWrite], now_us: int) -> dict[bytes, PendingWrite]:
        """Start the writes of mode primary, and return the others."""
        context = self._context
        configuration = context.configuration
        others: dict[bytes, PendingWrite] = {}
        orders: dict[tuple[tuple[int, ...], int], list[PendingWrite]] = {}
        for slot, write in ready.items():
            ack = self._acks.get(slot[: 1 + slot[0]])
            if ack is None:
                others[slot] = write
            else:
                order = configuration.order_of_shard(configuration.shard_of(slot))
                orders.setdefault((order, ack), []).append(write)
        for (order, ack), writes in orders.items():
            part: list[PendingWrite] = []
            size = 0
            for write in writes:
                is_part_full = len(part) == BATCH_COUNT_MAX or size + len(write.value) > m.BATCH_BYTES_MAX
                if part and is_part_full:
                    context.schedule(PutBatch(context, order, ack, part, now_us))
                    part = []
                    size = 0
                part.append(write)
                size += write.size()
            context.schedule(PutBatch(context, order, ack, part, now_us))
        return others
