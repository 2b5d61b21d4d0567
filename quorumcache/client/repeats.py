"""Decides which events of a watch come again.

A watch may report a write that is not complete yet. Beside a lying node, a read can then still return the previous
value. A program that reads at each event would keep that value for ever, unless the event comes again.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from quorumcache.core.client.outcome import Found
from quorumcache.core.client.watch.watching import Told
from quorumcache.core.proofs.prolonging import ENDED_US
from quorumcache.core.types.base import base_slot_of, generation_of, is_dead
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.read_listeners import ReadResult

#: A watch remembers the last event of so many slots. Beyond that, the oldest events do not come again.
SLOTS_MAX: Final = 1 << 16


class _Event(NamedTuple):
    told: Told
    at_us: int
    #: From then on, the write is complete or has failed.
    until_us: int


def _ends_field(base: Told, field: Told) -> bool:
    """Return whether the change of a base has deleted or moved the key of `field`, or has begun it again."""
    if base.header is None or field.header is None:
        return True
    return is_dead(base.header, ENDED_US) or generation_of(base.header) > generation_of(field.header)


class Repeats:
    """Remembers recent events, and plans to repeat those that a later read does not show.

    `is_before(told, result)` says whether a read shows the state before a write. `run_in_loop` runs a function in the
    watch's event loop, and then wakes the watch. Only `hear` may be called from other threads.
    """

    def __init__(
        self,
        pause_us_min: int,
        is_before: Callable[[Told, ReadResult], bool],
        run_in_loop: Callable[[Callable[[], None]], None],
    ) -> None:
        self._pause_us_min = pause_us_min
        self._is_before = is_before
        self._run_in_loop = run_in_loop
        #: A key's base slot -> the last event of each of its slots.
        self._by_key: dict[bytes, dict[bytes, _Event]] = {}
        #: The same events by slot, the oldest first.
        self._events: OrderedDict[bytes, _Event] = OrderedDict()
        #: A slot -> when its last event comes again. Such an event is not forgotten for its age.
        self._due_us: dict[bytes, int] = {}

    def note(self, changes: Iterable[Told], op_time_us: int) -> None:
        """Remember events that the watch is about to report."""
        at_us = now_us()
        for told in changes:
            base = base_slot_of(told.slot)
            earlier = self._events.get(base)
            # A change of the time to live ends no field, and must not cost a look at each of them.
            may_end = base == told.slot and (earlier is None or _ends_field(told, earlier.told))
            self._forget(told.slot)
            for field in list(self._by_key.get(base, {}).values()) if may_end else []:
                if _ends_field(told, field.told):
                    self._forget(field.told.slot)
            event = self._events[told.slot] = _Event(told, at_us, at_us + 2 * op_time_us)
            self._by_key.setdefault(base, {})[told.slot] = event
        while self._events:
            slot, oldest = next(iter(self._events.items()))
            is_needed = oldest.until_us > at_us or slot in self._due_us
            if is_needed and len(self._events) <= SLOTS_MAX:
                break
            self._forget(slot)

    def clear(self) -> None:
        """Let none of the events so far come again."""
        for slot in list(self._events):
            self._forget(slot)

    def hear(self, slot: bytes, result: ReadResult, began_us: int) -> None:
        """Plan to repeat each event whose write the read of `slot` should have shown."""
        if not (events := self._by_key.get(base := base_slot_of(slot))):
            return
        concerned = list(events.values()) if slot == base else filter(None, (events.get(base), events.get(slot)))
        shown = {header for header, _ in result.fields or ()} if type(result) is Found else ()  # Saves a search each.
        missing = [
            event
            for event in concerned
            if event.at_us <= began_us < event.until_us
            and event.told.header not in shown
            and self._is_before(event.told, result)
        ]
        if missing:
            self._run_in_loop(lambda: self._plan(missing))

    def wait_s(self) -> float:
        """Return the time until the next event comes again."""
        return max(0.0, (min(self._due_us.values(), default=math.inf) - now_us()) / 1e6)

    def take_due(self) -> list[Told]:
        """Return the events that come again now."""
        present_us = now_us()
        slots = [slot for slot, due_us in self._due_us.items() if due_us <= present_us]
        for slot in slots:
            del self._due_us[slot]
        return [self._events[slot].told for slot in slots]

    def _plan(self, events: list[_Event]) -> None:
        present_us = now_us()
        for event in events:
            if self._events.get(event.told.slot) is event:
                # A read of an evicted value looks the same. So the pauses double, which keeps the repeats few.
                pause_us = max(self._pause_us_min, present_us - event.at_us)
                self._due_us.setdefault(event.told.slot, present_us + pause_us)

    def _forget(self, slot: bytes) -> None:
        if self._events.pop(slot, None) is not None:
            self._due_us.pop(slot, None)
            events = self._by_key[base := base_slot_of(slot)]
            del events[slot]
            if not events:
                del self._by_key[base]
