"""Queues a client's compare-and-sets, so that each slot has one in flight.

Waiting changes of one slot form a row (combined.py). Changes of different slots form a batch (batch.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from quorumcache.core.client.context import Context
from quorumcache.core.client.exact.batch import ExactBatch
from quorumcache.core.client.exact.combined import ROW_MAX, Joining, Row
from quorumcache.core.client.exact.draft import Asked, Changer, Item, Swap, signed_alone
from quorumcache.core.client.exact.early import EarlyVote
from quorumcache.core.client.exact.last_entries import LastEntries
from quorumcache.core.client.exact.silence import SilenceCheck, may_be_silent
from quorumcache.core.client.exact.write import ExactWrite
from quorumcache.core.client.failures import of_write
from quorumcache.core.client.operation import Operation
from quorumcache.core.client.outcome import NO_PERMISSION, UNAVAILABLE, Decided, Failed, Outcome, Unchanged
from quorumcache.core.config import Group
from quorumcache.core.messages.exact import OLD_TOGETHER_COUNT_MAX, TOGETHER_COUNT_MAX
from quorumcache.core.model import header_is_mark

#: The most operations of one client that wait for one slot.
WAITING_MAX: Final = 4096
#: A row has the deadline of its first change, so later changes lose time by joining it. A change joins only if it loses
#: at most op_time / `_LOST_PART`.
_LOST_PART: Final = 8
#: A slot with rivals would delay a batch, so it stays out of batches for op_time / `_APART_PART`. The client remembers
#: at most `_APART_MAX` such slots.
_APART_PART: Final = 4
_APART_MAX: Final = 4096


class ExactQueue:
    """The compare-and-sets of a client that have not ended.

    If a slot has a transaction's mark, its changes wait in their order until `unmark(slot, then)` calls `then`.
    """

    def __init__(
        self, context: Context, last: LastEntries, unmark: Callable[[bytes, Callable[[Outcome], None]], None]
    ) -> None:
        self._last = last
        self._unmark = unmark
        self._unmarked: list[bytes] = []
        self._context = context
        self._waiting: dict[bytes, deque[tuple[Changer, Any, int]]] = {}
        self._ready: list[tuple[bytes, Changer, Any]] = []
        self._starting: list[Item] = []
        self._apart_us: dict[bytes, int] = {}  # slot -> until when it stays out of batches
        self._ahead: dict[Swap, EarlyVote] = {}

    def __bool__(self) -> bool:
        return bool(self._ready or self._waiting)

    def add(self, slot: bytes, change: Changer, token: Any) -> None:
        """Queue a change for the next `flush`."""
        self._ready.append((slot, change, token))

    def has_ready(self) -> bool:
        """Return whether any change waits for `flush`."""
        return bool(self._ready or self._unmarked)

    @property
    def ready_count(self) -> int:
        """Return how many changes wait for `flush`."""
        return len(self._ready) + len(self._unmarked)

    def ready_at(self, index: int) -> tuple[bytes, list[Any]]:
        """Return the slot and the token of one change that waits for `flush`.

        The last indexes stand for slots that have waited for the removal of a mark. For these, return (b"", []).
        """
        if index >= len(self._ready):
            return b"", []
        slot, _, token = self._ready[index]
        return slot, [token]

    def flush(self, now_us: int) -> list[Operation]:
        """Start the queued changes whose slots are free, and return their operations. The others wait."""
        ready, self._ready = self._ready, []
        end_us = now_us + self._context.configuration.op_time_us
        free, self._unmarked = self._unmarked, []
        for slot, change, token in ready:
            waiting = self._waiting.get(slot)
            if waiting is None:
                waiting = self._waiting[slot] = deque()
                free.append(slot)
            if len(waiting) >= WAITING_MAX:
                detail = f"nothing was sent: {WAITING_MAX} operations of this client wait for the key already"
                self._context.finish([token], Failed(UNAVAILABLE, detail))
            else:
                waiting.append((change, token, end_us))
        for slot in free:
            self._next(slot, now_us)
        return self._start(now_us)

    def resume(self, items: list[Item], now_us: int) -> None:
        """Continue the `items` of one operation of an earlier epoch with their proposals. Call this before `add`."""
        context = self._context
        for item in items:
            self._waiting[item.slot] = deque()
            item.may_be_locked = True
        if len(items) > 1:
            self._launch(items, now_us)
            return
        (item,) = items
        assert item.proposal is not None
        group = context.configuration.group_of(item.slot)
        item.proposal = signed_alone(context, group.id, item.proposal.header, item.proposal.salted)
        self._alone(item, False, now_us)

    def _next(self, slot: bytes, now_us: int, known: tuple[bytes, bytes] | None = None) -> None:
        """Prepare the next item of `slot` for `_start`.

        `known` is the header and salted value that were just decided.
        """
        waiting = self._waiting[slot]
        while waiting:
            change, token, end_us = waiting.popleft()
            if now_us >= end_us:
                detail = "nothing was sent: earlier operations on the same key used up the time"
                self._context.finish([token], Failed(UNAVAILABLE, detail))
                continue
            asked: Asked = [(change, token)]
            last_us = end_us + self._context.configuration.op_time_us // _LOST_PART
            while isinstance(change, Joining) and waiting and len(asked) < ROW_MAX:
                another, its_token, its_end_us = waiting[0]
                if not isinstance(another, Joining) or its_end_us > last_us:
                    break
                waiting.popleft()
                asked.append((another, its_token))
            if len(asked) > 1:
                change = Row([each for each, _ in asked])
            item = Item(slot, change, asked, end_us, known)
            guess = self._last.take(slot, now_us)
            if type(change) is Swap:
                item.known = known or (change.header, b"")  # Its transaction has just read or written that header.
            elif known is None and guess is not None:
                item.known, item.is_guess = guess, True
            self._starting.append(item)
            return
        del self._waiting[slot]
        if known is not None:
            self._last.put(slot, known, now_us)

    def _start(self, now_us: int) -> list[Operation]:
        """Start the prepared items, and return their operations. Items wait if their group may be silent."""
        starting, self._starting = self._starting, []
        context = self._context
        if len(context.maybe_silent) <= context.configuration.f:
            return self._launch(starting, now_us)
        started: list[Operation] = []
        groups: dict[bytes, list[Item]] = {}
        for item in starting:
            groups.setdefault(context.configuration.group_of(item.slot).id, []).append(item)
        for group_id, items in groups.items():
            group = context.configuration.groups[group_id]
            if may_be_silent(context, group):
                started.append(SilenceCheck(context, group, items, now_us, self._checked))
                context.schedule(started[-1])
            else:
                started += self._launch(items, now_us)
        return started

    def _checked(self, passed: list[Item], refused: list[tuple[Item, Failed]], now_us: int) -> None:
        self._launch(passed, now_us)
        for item, failed in refused:
            self._ended(item, failed, now_us)
        self._start(now_us)

    def _launch(self, starting: list[Item], now_us: int) -> list[Operation]:
        """Start these items, in batches by group. Return their operations: batches, and single writes."""
        started: list[Operation] = []
        groups: dict[bytes, tuple[Group, list[Item]]] = {}
        for item in starting:
            if self._apart_us and self._is_apart(item.slot, now_us):
                started.append(self._alone(item, False, now_us))
            else:
                group = self._context.configuration.group_of(item.slot)
                # Early votes cover one header, so their swap needs a batch of its own.
                has_votes = self._ahead and type(item.change) is Swap and item.change in self._ahead
                groups.setdefault(item.slot if has_votes else group.id, (group, []))[1].append(item)
        context = self._context
        for group, items in groups.values():
            count_max = TOGETHER_COUNT_MAX if context.is_upgraded(group) else OLD_TOGETHER_COUNT_MAX
            for at in range(0, len(items), count_max):
                some = items[at : at + count_max]
                batch = ExactBatch(
                    context, group, some, now_us, self._ended_together, self._alone, self._start, self._ahead
                )
                context.schedule(batch)
                started.append(batch)
        return started

    def _is_apart(self, slot: bytes, now_us: int) -> bool:
        until_us = self._apart_us.get(slot, 0)
        if until_us and until_us <= now_us:
            del self._apart_us[slot]
        return until_us > now_us

    def _alone(self, item: Item, is_contended: bool, now_us: int) -> Operation:
        """Run `item` outside a batch."""
        context = self._context
        if is_contended:
            if item.is_guess:
                self._last.note_rival(now_us)
            if len(self._apart_us) >= _APART_MAX:
                del self._apart_us[next(iter(self._apart_us))]
            self._apart_us[item.slot] = now_us + context.configuration.op_time_us // _APART_PART
        operation = ExactWrite(context, item, now_us, self._ended_alone)
        context.schedule(operation)
        return operation

    def _ended_together(self, item: Item, outcome: Outcome, now_us: int) -> None:
        # The slot's next change can start from the decided entry, without a read. `_ended_alone` does not allow that,
        # because an entry that was decided outside a batch may already have been replaced.
        known = (outcome.header, outcome.salted) if isinstance(outcome, Decided) else None
        self._ended(item, outcome, now_us, known)

    def _ended_alone(self, item: Item, outcome: Outcome, now_us: int) -> None:
        self._ended(item, outcome, now_us)
        self._start(now_us)

    def _ended(self, item: Item, outcome: Outcome, now_us: int, known: tuple[bytes, bytes] | None = None) -> None:
        change = item.change
        if (item.is_guess or isinstance(change, Row)) and isinstance(outcome, Failed) and outcome.kind == NO_PERMISSION:
            # The nodes denied the proposal, so it had no effect. Perhaps the client skipped the read, and computed the
            # value from an outdated entry. Or only one change of the row is forbidden. So run each change alone, after
            # a read.
            apart = [(each.change if isinstance(each, Joining) else each, token) for each, token in item.asked]
            self._waiting[item.slot].extendleft((each, token, item.end_us) for each, token in reversed(apart))
            self._next(item.slot, now_us)
            return
        if isinstance(outcome, Unchanged) and header_is_mark(outcome.header) and type(change) is not Swap:
            self._waiting[item.slot].extendleft((each, token, item.end_us) for each, token in reversed(item.asked))
            self._unmark(item.slot, partial(self._resume, item.slot))
            return
        if isinstance(outcome, Failed) and type(change) is not Swap:
            outcome = of_write(outcome)
        outcomes = change.outcomes(outcome) if isinstance(change, Row) else [outcome]
        for token, told in zip(item.tokens, outcomes, strict=True):
            self._context.finish([token], told)
        self._next(item.slot, now_us, known)

    def _resume(self, slot: bytes, outcome: Outcome) -> None:
        """Let the changes of `slot` go on, or fail them if its mark could not be removed."""
        if isinstance(outcome, Failed):
            waiting = self._waiting[slot]
            self._context.finish([token for _, token, _ in waiting], of_write(outcome))
            waiting.clear()
        self._unmarked.append(slot)

    def take_unsent(self) -> list[tuple[bytes, Changer, Any]]:
        """Remove and return the changes that have not begun, as (slot, change, token)."""
        waiting = [(slot, change, token) for slot, queue in self._waiting.items() for change, token, _ in queue]
        ready, self._ready = self._ready, []
        for queue in self._waiting.values():
            queue.clear()
        while self._unmarked:
            del self._waiting[self._unmarked.pop()]
        return [*waiting, *ready]
