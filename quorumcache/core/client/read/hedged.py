"""Hedged reads: a slot's fast round keeps counting answers while its full read runs (§4, read 1i).

Beside a liar, the farthest correct node completes the quorum, although it always counts as late. The round that first
has an outcome ends the read, and the other round stops. So each read has exactly one outcome.

The full read owns the callers' tokens. Only it can fail the read, or carry it into the next epoch.
"""

from collections.abc import Callable, Iterable
from functools import partial

from quorumcache.core.client.operation import Operation


class FullRound(Operation):
    """A full read, whose slots a fast round may still end sooner."""

    __slots__ = ("_end_callbacks",)

    def __init__(self, now_us: int, end_us: int) -> None:
        super().__init__(now_us, end_us)
        self._end_callbacks: dict[bytes, Callable[[], None]] = {}

    def cancel(self, slot: bytes) -> None:
        """Stop reading `slot`, and give its tokens no outcome."""
        raise NotImplementedError

    def call_at_end(self, slot: bytes, callback: Callable[[], None]) -> None:
        """Call `callback` once `slot` has ended here, or has gone to another operation."""
        self._end_callbacks[slot] = callback

    def _announce_end(self, slot: bytes) -> None:
        if callback := self._end_callbacks.pop(slot, None):
            callback()

    def _announce_all_ends(self) -> None:
        while self._end_callbacks:
            self._end_callbacks.popitem()[1]()


class HedgedReads(dict[int, tuple[bytes, FullRound]]):
    """The slots of one fast round that race with a full read: position -> the slot and that read."""

    __slots__ = ()

    def add(self, position: int, slot: bytes, full: FullRound, on_loss: Callable[[list[int]], object]) -> None:
        """Begin a race. `on_loss([position])` is called if the full read wins it, and has to call `give_up`."""
        self[position] = slot, full
        full.call_at_end(slot, partial(self._lose, position, on_loss))

    def win(self, positions: Iterable[int]) -> None:
        """Cancel the full reads of `positions`, whose tokens have got their outcomes from the fast round."""
        for position in positions:
            slot, full = self.pop(position)
            full.cancel(slot)

    def give_up(self, positions: Iterable[int]) -> list[int]:
        """Leave the hedged ones of `positions` to their full reads, and return the others."""
        return [position for position in positions if self.pop(position, None) is None]

    def _lose(self, position: int, on_loss: Callable[[list[int]], object]) -> None:
        if position in self:
            on_loss([position])
