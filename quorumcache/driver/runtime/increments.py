"""Combines a client's increments of one counter: those that arrive during a write are sent together in the next."""

from __future__ import annotations

import asyncio
import os

from quorumcache.core.client.outcome import Outcome, Written
from quorumcache.core.model import PUT
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.counter import CounterTotals
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.runtime.outcomes import error_of


class Adder:
    """Writes this connection's increments of one counter: one write at a time, with the latest totals.

    The *totals* are the sums of all that the adder has added and subtracted. They are stored in a field of its own.
    After a failed write, the adder moves to a fresh field. Nodes may have promised the failed totals, and would refuse
    lower ones. The old field keeps its count.
    """

    def __init__(self, engine: Engine, base: bytes) -> None:
        self._engine = engine
        self._base = base
        self._tally = self._fresh()
        self._expires_at_us = 0
        #: The increments for the next write and those in the current one, each with its caller's future.
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._sent: list[tuple[int, asyncio.Future[None]]] = []

    def _fresh(self) -> CounterTotals:
        return CounterTotals((self._engine.core.writer or bytes(32)) + os.urandom(8))

    @property
    def is_idle(self) -> bool:
        """Whether no increment is waiting or being written."""
        return not self._sent and not self._waiting

    def add(self, amount: int, expires_at_us: int) -> asyncio.Future[None]:
        """Queue `amount`, which may be negative. The future ends when the amount is counted."""
        future: asyncio.Future[None] = self._engine.loop.create_future()
        self._waiting.append((amount, future))
        self._expires_at_us = expires_at_us
        if not self._sent:
            self._send()
        return future

    def _send(self) -> None:
        self._sent, self._waiting = self._waiting, []
        if self._tally.is_near_bound:
            self._tally = self._fresh()
        self._tally.begin([amount for amount, _ in self._sent])
        engine = self._engine
        slot = field_slot(self._base, self._tally.field)
        engine.core.write(slot, PUT, b"", 0, self, self._tally.details, self._expires_at_us)
        engine.callers[self] = None
        engine.kick()

    def done(self) -> bool:
        """Return False: the adder needs each outcome for its totals, even if all callers have left."""
        return False

    def set_result(self, outcome: Outcome) -> None:
        """Give the outcome of the current write to its callers, and send the next write."""
        sent, self._sent = self._sent, []
        engine = self._engine
        engine.window.leave(len(sent) - 1)
        if isinstance(outcome, Written):
            self._tally.confirm(outcome.generation)
        else:
            self._tally = self._fresh()
        for _, future in sent:
            if future.done():
                continue
            if isinstance(outcome, Written):
                future.set_result(None)
            else:
                future.set_exception(error_of(outcome))
        if self._waiting:
            if engine.closed:
                waiting, self._waiting = self._waiting, []
                for _, future in waiting:
                    if not future.done():
                        future.set_exception(error_of(outcome))
            else:
                self._send()
