"""A client's tickets for the queues at the nodes, and its memory of slots that others wait for (§17, "Turns")."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

#: A slot counts as crowded for op_time / `_CROWDED_PART` after the client has met others in its queue.
_CROWDED_PART: Final = 4
_CROWDED_MAX: Final = 4096


class Ticket(msgspec.Struct, eq=False):
    """One place in the queue of `slot`. `name`, `wish`, `since_us` and `turn_us` are as in `AskTurn`."""

    slot: bytes
    name: bytes
    wish: int
    since_us: int
    turn_us: int
    #: The time that the turn probably needs. Beyond `turn_us`, that takes renewals.
    needs_us: int = 0
    #: The nodes that were asked for a place.
    nodes: tuple[int, ...] = ()
    #: When the turn ends on the client's clock, or 0 before the call.
    until_us: int = 0
    #: Whether the ticket has met others in the queue.
    is_crowded: bool = False
    #: The header and salted value that came with the call. The first change takes them as a guess.
    entry: tuple[bytes, bytes] | None = None


def _never(_token: Any) -> bool:
    return False


def _ignore(_token: Any, _is_queued: bool) -> None:
    pass


class Tickets:
    """The open tickets of one client in one epoch."""

    def __init__(self, op_time_us: int) -> None:
        #: Returns whether the caller of a token has stopped waiting. The driver may set it.
        self.has_left: Callable[[Any], bool] = _never
        #: Tells a token whether its change is queued. If its caller leaves then, the change is never sent.
        self.note_queued: Callable[[Any, bool], None] = _ignore
        self._crowded_for_us = op_time_us // _CROWDED_PART
        self._crowded_us: dict[bytes, int] = {}
        #: Slot -> its tickets: usually one for each wish at most.
        self._open: dict[bytes, list[Ticket]] = {}

    def __contains__(self, ticket: Ticket) -> bool:
        return ticket in self._open.get(ticket.slot, ())

    def is_crowded(self, slot: bytes, now_us: int) -> bool:
        """Return whether a call should wait for a turn before its first attempt."""
        return slot in self._open or self._crowded_us.get(slot, 0) > now_us

    def note_crowd(self, slot: bytes, now_us: int, *, is_crowded: bool = True) -> None:
        """Note whether others wait for `slot`."""
        self._crowded_us.pop(slot, None)
        if is_crowded:
            if len(self._crowded_us) >= _CROWDED_MAX:
                del self._crowded_us[next(iter(self._crowded_us))]
            self._crowded_us[slot] = now_us + self._crowded_for_us

    def turn_in(self, slot: bytes, now_us: int) -> Ticket | None:
        """Return the ticket with which the client has the turn in `slot`, or None."""
        for ticket in self._open.get(slot, ()):
            if now_us < ticket.until_us:
                return ticket
        return None

    def called_in(self, slot: bytes) -> list[Ticket]:
        """Return the tickets of `slot` whose turn has begun. It may be over."""
        return [ticket for ticket in self._open.get(slot, ()) if ticket.until_us]

    def note_waiting(self, ticket: Ticket) -> None:
        """Note that `ticket` waits, for the first time or again."""
        ticket.until_us = 0
        if ticket not in self:
            self._open.setdefault(ticket.slot, []).append(ticket)

    def close(self, ticket: Ticket) -> bool:
        """Forget `ticket`, and return whether it was open."""
        if ticket not in self:
            return False
        self._open[ticket.slot].remove(ticket)
        if not self._open[ticket.slot]:
            del self._open[ticket.slot]
        return True
