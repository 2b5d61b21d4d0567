"""The slots in doubt, until upkeep/questions.py has asked the group about them."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable


class Suspects:
    """A bounded queue of slots. `on_work` is called when one begins to wait."""

    #: The most slots that wait. Half of the places are for keys that a client waits for.
    WAITING_MAX = 16_384

    __slots__ = ("asked", "on_work", "waiting")

    def __init__(self) -> None:
        self.waiting: OrderedDict[bytes, None] = OrderedDict()
        self.asked: set[bytes] = set()
        self.on_work: Callable[[], None] = lambda: None

    def __contains__(self, slot: bytes) -> bool:
        return slot in self.waiting or slot in self.asked

    def __bool__(self) -> bool:
        return bool(self.waiting or self.asked)

    def add(self, slot: bytes, *, is_urgent: bool = False) -> None:
        """Let `slot` wait, if there is room. An urgent one goes first."""
        if slot not in self.asked and len(self.waiting) < self.WAITING_MAX // (1 if is_urgent else 2):
            self.waiting[slot] = None
            self.waiting.move_to_end(slot, last=not is_urgent)
            self.on_work()

    def ask(self, slots: list[bytes]) -> None:
        """Move `slots` from `waiting` to `asked`."""
        for slot in slots:
            del self.waiting[slot]
        self.asked.update(slots)
