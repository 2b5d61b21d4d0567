"""Gives places in a queue to clients before protocol 6 (§17, "Turns").

Such a client cannot be called. The nonce of its ballots is its ticket, and it votes again after the time that a node
names. The nonce has 24 bits of the time in ms when its operation began, 16 bits of its round trip, and 24 random bits.
"""

from __future__ import annotations

from typing import Final

from quorumcache.core.config import Configuration
from quorumcache.core.messages.turns import FOR_CHANGE, WAITING, AskTurn
from quorumcache.core.model import stamp_parts
from quorumcache.core.turns import Turns, ticket_in

_TIME_BITS: Final = 24
_ROUND_SHIFT: Final = 24
_ROUND_MASK: Final = 0xFFFF << _ROUND_SHIFT
_ROUND_UNIT_US: Final = 16
#: A round trip counts as at most op_time / `_PART`. The client sleeps for at most that time and a round trip.
_PART: Final = 16
#: The round trips of a turn: one to return, a refused vote, a vote and a lock. A waiter expects half of that.
_TURN_ROUNDS: Final = 4


def without_ticket(nonce: int) -> int:
    """Return `nonce` in a form that is no ticket."""
    return nonce & ~_ROUND_MASK


def wait_us(turns: Turns, configuration: Configuration, slot: bytes, ballot: bytes, vacant_us: int, now_us: int) -> int:
    """Keep a place for the ticket in `ballot`, and return how long its client should wait, or else 0."""
    nonce = stamp_parts(ballot)[2]
    op_time_us = configuration.op_time_us
    round_us = min(_ROUND_UNIT_US * ((nonce & _ROUND_MASK) >> _ROUND_SHIFT), op_time_us // _PART)
    latest_ms = (now_us + configuration.max_skew_us) // 1000
    began_us = 1000 * (latest_ms - (latest_ms - (nonce >> 64 - _TIME_BITS)) % (1 << _TIME_BITS))
    if not round_us or began_us + op_time_us + configuration.max_skew_us < now_us:
        return 0
    ticket = ticket_in(ballot)
    turn_us = _TURN_ROUNDS * round_us + op_time_us // _PART
    if turns.ask(AskTurn(0, b"", slot, ticket, FOR_CHANGE, began_us, turn_us), vacant_us, now_us)[0] != WAITING:
        return 0
    return min(turns.ahead_count(slot, ticket) * _TURN_ROUNDS // 2 * round_us, op_time_us // _PART) + round_us
