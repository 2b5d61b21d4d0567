"""Lets clients that change the same slot take turns (§17, "Turns").

A client puts a ticket into its ballots. The ticket says when its operation began, and how long its round trips take.
For each slot, a node keeps a queue of tickets, called a *line* here, and tells a proposer how long the clients before
it need. This is only advice: no safety rule depends on it. An unused place in a line expires after a few round trips.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorumcache.core.model import STAMP_CLIENT_AT, stamp_parts

# A ticket is the nonce of a ballot: 24 bits of the time in ms, 16 bits of the round trip in units, 24 random bits.
_TIME_BITS: Final = 24
_ROUND_BITS: Final = 16
_RANDOM_BITS: Final = 24
_ROUND_UNIT_US: Final = 16
#: A client keeps its place if it is late by at most this many round trips plus `_PATIENCE_US`. Its machine may be busy.
_PATIENCE_ROUNDS: Final = 4
_PATIENCE_US: Final = 4_000
#: The round trips of a turn: read, votes and locks. The next turn begins when the commit arrives.
_TURN_ROUNDS: Final = 3
#: A round trip counts as at most op_time / `_ROUND_PART`, whatever a ticket says.
_ROUND_PART: Final = 16
#: A turn lasts at most op_time / `_TURN_PART`.
_TURN_PART: Final = 4
#: Bounds on a node's memory: slots with a line, and places in a line.
_LINES_MAX: Final = 1024
_PLACES_MAX: Final = 64


def ticket_of(began_us: int, round_us: int, random: int) -> int:
    """Return the ticket of an operation that began at `began_us` of cluster time; `random` is any random number."""
    time = (began_us // 1000) % (1 << _TIME_BITS)
    units = min(round_us // _ROUND_UNIT_US + 1, (1 << _ROUND_BITS) - 1)
    return ((time << _ROUND_BITS) + units << _RANDOM_BITS) + random % (1 << _RANDOM_BITS)


class _Place(msgspec.Struct):
    """One operation's place in a line.

    - `order`: when the operation began, and then its writer and ticket.
    - `until_us`: when the place expires.
    - `voted_us`: when the node voted for its proposal, or 0.
    - `turn_end_us`: when its turn ends, or 0 before the turn begins.
    """

    order: tuple[int, bytes]
    round_us: int
    until_us: int = 0
    voted_us: int = 0
    turn_end_us: int = 0

    def needs_us(self, now_us: int, *, is_first: bool) -> int:
        """Return how long another operation has to wait for this one. `is_first`: this one began earlier."""
        if 0 < self.turn_end_us < now_us:
            return 0
        if self.voted_us:
            left_us = self.voted_us + (_TURN_ROUNDS - 1) * self.round_us - now_us
            return max(left_us, self.round_us // 2 if is_first else 0)
        return _TURN_ROUNDS * self.round_us if is_first else 0


class Turns:
    """The lines of one node, by slot. The writer and the ticket in a ballot identify the waiting operation."""

    def __init__(self, op_time_us: int, max_skew_us: int) -> None:
        self._op_time_us = op_time_us
        self._max_skew_us = max_skew_us
        self._round_us_max = op_time_us // _ROUND_PART
        self._lines: dict[bytes, dict[bytes, _Place]] = {}

    def __contains__(self, slot: bytes) -> bool:
        """Return whether `slot` has a line, even one of expired places."""
        return slot in self._lines

    def is_waited_for(self, slot: bytes, now_us: int) -> bool:
        """Return whether somebody has a place in the slot's line."""
        return slot in self._lines and bool(self._line(slot, now_us))

    def wait_us(self, slot: bytes, ballot: bytes, now_us: int) -> int:
        """Return how long the proposer of `ballot` has to wait, and keep its place for that time.

        Return 0 if it is the proposer's turn, or if it has no ticket.
        """
        line, who = self._line(slot, now_us), ballot[STAMP_CLIENT_AT]
        place = line.get(who) or self._arrived(ballot, now_us)
        if place is None:
            return 0
        wait_us = sum(
            other.needs_us(now_us, is_first=other.order < place.order) for other in line.values() if other is not place
        )
        place.voted_us = 0
        place.until_us = now_us + wait_us + self._patience_us(place)
        if not wait_us and not place.turn_end_us:
            place.turn_end_us = now_us + self._op_time_us // _TURN_PART
        if now_us + wait_us + _TURN_ROUNDS * place.round_us > place.order[0] + self._op_time_us:
            line.pop(who, None)  # Its turn would come too late: nobody should wait for it.
        elif who in line or len(line) < _PLACES_MAX:
            line[who] = place
            if slot not in self._lines:
                if len(self._lines) >= _LINES_MAX:
                    del self._lines[next(iter(self._lines))]
                self._lines[slot] = line
        return wait_us

    def is_over(self, ballot: bytes, now_us: int) -> bool:
        """Return whether the client whose turn it is may outbid `ballot` at once.

        It may if `ballot` has a ticket, because the proposer of `ballot` then takes turns too. As another client has
        the turn, that proposer is waiting or gone, and is no longer working on `ballot`.
        """
        return len(ballot) > 8 and self._arrived(ballot, now_us) is not None

    def voted(self, slot: bytes, ballot: bytes, now_us: int) -> None:
        """Note that the node voted for a proposal in this ballot."""
        place = self._lines.get(slot, {}).get(ballot[STAMP_CLIENT_AT])
        if place is not None:
            place.voted_us, place.until_us = now_us, now_us + self._patience_us(place)

    def ended(self, slot: bytes, ballot: bytes) -> None:
        """Free the place of the proposer of `ballot`, after the node has stored an entry certified in that ballot."""
        line = self._lines.get(slot)
        if line is not None and line.pop(ballot[STAMP_CLIENT_AT], None) is not None and not line:
            del self._lines[slot]

    def _patience_us(self, place: _Place) -> int:
        return _PATIENCE_ROUNDS * place.round_us + _PATIENCE_US

    def _line(self, slot: bytes, now_us: int) -> dict[bytes, _Place]:
        """Drop the expired places from the line of `slot`, and return the line."""
        line = self._lines.get(slot)
        if line is None:
            return {}
        for who in [who for who, place in line.items() if place.until_us < now_us]:
            del line[who]
        if not line:
            del self._lines[slot]
        return line

    def _arrived(self, ballot: bytes, now_us: int) -> _Place | None:
        """Return a new place for the ticket in `ballot`, or None if its nonce is not a valid ticket."""
        rest, _ = divmod(stamp_parts(ballot)[2], 1 << _RANDOM_BITS)
        time, units = divmod(rest, 1 << _ROUND_BITS)
        latest_ms = (now_us + self._max_skew_us) // 1000
        began_us = 1000 * (latest_ms - (latest_ms - time) % (1 << _TIME_BITS))
        if began_us + self._op_time_us + self._max_skew_us < now_us:
            return None
        return _Place((began_us, ballot[STAMP_CLIENT_AT]), min(_ROUND_UNIT_US * units, self._round_us_max))
