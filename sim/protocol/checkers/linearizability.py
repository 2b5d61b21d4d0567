"""Checks that each slot is linearizable: some order of its operations fits real time and explains every read.

There are two algorithms, and tests check that they agree:

- `is_explained` is the test of Gibbons & Korach (Testing Shared Memories, SIAM J. Comput. 26, 1997). It takes n log n
  time, but each value may be written only once.
- `search` is Wing & Gong's search (J. Parallel Distrib. Comput. 17, 1993) with Lowe's cache of visited states
  (Concurrency Computat. Pract. Exper. 29, 2017). It takes exponential time at worst, so its steps are limited. A value
  may be written several times. Slots with deletes need that, because each delete writes "absent".

The history of a slot contains (§5.3, §5.4):

- reads that found a value
- misses that nothing excuses
- writes that succeeded, also overtaken ones
- other writes whose value was read: with an unknown outcome, of a crashed client, or by the adversary. They may take
  effect at any time after their start.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from sim.base.record import FAILED, MISS, OK, PENDING, UNKNOWN, Op
from sim.protocol.checkers.base import Checker, View, describe

NEVER: Final = 1 << 62
NO_VALUE: Final = b"\xffabsent"
SEARCH_STEPS_MAX: Final = 200_000


class Event(NamedTuple):
    """One operation on one slot. `end` is NEVER if it may still take effect. `value` is the value written or read."""

    start: int
    end: int
    is_write: bool
    value: bytes


def is_explained(history: Sequence[Event]) -> bool:
    """Return whether the history is linearizable.

    Each value may be written at most once. The slot starts with the value NO_VALUE, which nobody may write.
    """
    # A value's *zone* is the time between the earliest end and the latest start of its write and its reads.
    earliest_end: dict[bytes, int] = {NO_VALUE: -2}
    latest_start: dict[bytes, int] = {NO_VALUE: -2}
    write_start: dict[bytes, int] = {NO_VALUE: -3}
    for event in history:
        if event.is_write:
            write_start[event.value] = event.start
        value = event.value
        earliest_end[value] = min(earliest_end.get(value, NEVER), event.end)
        latest_start[value] = max(latest_start.get(value, -3), event.start)
    for event in history:
        if not event.is_write and (event.value not in write_start or event.end < write_start[event.value]):
            return False
    forward = []
    backward = []
    for value, end in earliest_end.items():
        start = latest_start[value]
        if end < start:
            forward.append((end, start))
        else:
            backward.append((start, end))
    forward.sort()
    for (_, before_end), (after_start, _) in pairwise(forward):
        if after_start < before_end:
            return False
    # If all operations on a value overlap, the value may take effect at any time in its zone. That fails only if the
    # zone lies inside the zone of a value whose operations do not all overlap.
    at = 0
    for start, end in sorted(backward):
        while at < len(forward) and forward[at][1] <= start:
            at += 1
        if at < len(forward) and forward[at][0] < start and end < forward[at][1]:
            return False
    # The initial value must come first.
    return all(latest_start[NO_VALUE] <= end for value, end in earliest_end.items() if value != NO_VALUE)


def search(history: Sequence[Event], *, steps_max: int = SEARCH_STEPS_MAX) -> bool | None:
    """Return whether the history is linearizable, or None if `steps_max` steps could not decide it."""
    events = sorted(history)
    count = len(events)
    done = 0
    all_ended = 0
    for i, event in enumerate(events):
        if event.end < NEVER:
            all_ended |= 1 << i
    # The visited states. `done` has a bit for each operation that is already ordered. To save memory, a state stores
    # `done` in two parts: how many of its lowest bits are all 1, and the bits above these.
    seen: set[tuple[int, int, bytes]] = set()
    stack: list[tuple[int, bytes]] = [(0, NO_VALUE)]
    steps = 0
    while stack:
        done, value = stack.pop()
        if done & all_ended == all_ended:
            return True
        steps += 1
        if steps > steps_max:
            return None
        # The next operation must have started before any remaining one ended.
        horizon = NEVER
        first = _ones(done)
        last = count
        for i in range(first, count):
            if done >> i & 1:
                continue
            event = events[i]
            if event.start > horizon:
                last = i
                break
            if event.end < horizon:
                horizon = event.end
        for i in range(last - 1, first - 1, -1):
            event = events[i]
            if done >> i & 1 or event.start > horizon:
                continue
            if event.is_write:
                after = (done | 1 << i, event.value)
            elif event.value == value:
                after = (done | 1 << i, value)
            else:
                continue
            ones = _ones(after[0])
            known = (ones, after[0] >> ones, after[1])
            if known not in seen:
                seen.add(known)
                stack.append(after)
    return False


def _ones(mask: int) -> int:
    """Return how many of the lowest bits are 1 without a gap."""
    return (~mask & (mask + 1)).bit_length() - 1


def history_of(ops: Sequence[Op], *, misses: bool = True) -> tuple[list[Event], bool]:
    """Return the history of one slot, and whether each value in it is written at most once.

    Set `misses` to False to leave out misses. That is necessary if deletes of the slot were forgotten.
    """
    read = {op.value for op in ops if op.kind == "read" and op.outcome == OK}
    strict = misses and any(op.kind == "read" and op.outcome == MISS and op.proven for op in ops)
    history: list[Event] = []
    written: set[bytes] = set()
    simple = True
    for op in ops:
        open_end = op.outcome in (PENDING, UNKNOWN) or op.end_us is None
        end = NEVER if open_end else op.end_us or 0
        if op.kind == "read":
            if op.outcome == OK:
                history.append(Event(op.start_us, end, False, op.value))
            elif op.outcome == MISS and op.proven and misses:
                history.append(Event(op.start_us, end, False, NO_VALUE))
        elif op.outcome == OK or open_end:
            if op.kind == "delete":
                if strict:
                    history.append(Event(op.start_us, end, True, NO_VALUE))
                    simple = False
                continue
            if open_end and op.value not in read:
                # This write may never take effect, and nobody read its value. Leaving it out does not change the
                # result.
                continue
            written.add(op.value)
            history.append(Event(op.start_us, end, True, op.value))
    # Values without a write in the history come from the adversary. They may have been written at any time.
    for value in read - written:
        history.append(Event(-1, NEVER, True, value))
    return history, simple


class Linearizability(Checker):
    """Checks each slot's history at the end of the run.

    Long runs are checked in windows, each of which overlaps the next by half. To avoid false alarms, a value from
    outside the window counts as written at any time, and misses are ignored if a delete may be missing. So this checker
    only finds errors within a window. The freshness checker finds older ones: it never forgets a completed stamp.
    """

    name = "linearizability"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.undecided = 0
        self._deleted: set[bytes] = set()

    def forgetting(self, leaving: list[Op]) -> None:
        """Check the current window, and record slots whose deletes are forgotten."""
        self.finished()
        self._deleted.update(op.slot for op in leaving if op.kind == "delete" and op.outcome != FAILED)

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        return "judged except for keys whose history is too long" if self.undecided else ""

    def finished(self) -> None:
        """Check all slots, in the order of their first operation."""
        slots: dict[bytes, list[Op]] = {}
        for op in self.view.ops:
            if op.type or op.primary:
                continue  # Other checkers cover keys with fields and mode `primary`.
            slots.setdefault(op.slot, []).append(op)
        for slot, ops in slots.items():
            history, simple = history_of(ops, misses=slot not in self._deleted)
            verdict = is_explained(history) if simple else search(history)
            if verdict is None:
                self.undecided += 1
            elif not verdict:
                self.fail(self._violation_text(slot, ops, history, simple))
                return

    def _violation_text(self, slot: bytes, ops: list[Op], history: list[Event], simple: bool) -> str:
        """Return a message about the shortest prefix of the history that no order explains."""
        ends = sorted({event.end for event in history if event.end < NEVER})
        low = 0
        high = len(ends) - 1
        while low < high:
            middle = (low + high) // 2
            part = [
                event if event.end <= ends[middle] else event._replace(end=NEVER)
                for event in history
                if event.end <= ends[middle] or (event.is_write and event.start <= ends[middle])
            ]
            if (is_explained(part) if simple else search(part)) is False:
                high = middle
            else:
                low = middle + 1
        last = next((op for op in ops if ends and op.end_us == ends[high]), None)
        return f"no order explains slot {slot[-8:]!r}" + (
            f" once {describe(last)} has ended" if last is not None else ""
        )
