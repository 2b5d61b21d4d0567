"""The tickets of an agent's workers.

The core lets any change with a condition use its client's turn. So the agent keeps a worker out of another one's.
"""

from collections import Counter

from msgspec.structs import replace

from quorumcache.agent.requests import require
from quorumcache.core.client.exact.draft import GivingWay, Swap, Unconditional
from quorumcache.core.client.outcome import Conflict, Decided, Unchanged
from quorumcache.core.client.tickets import Ticket
from quorumcache.core.messages.turns import FOR_WORK
from quorumcache.driver.namespace.changers import LOOK
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.worker import messages as w


class WorkerTurns:
    """The tickets of one worker. `working` counts the tickets for work of all workers, by slot."""

    def __init__(self, engine: Engine, working: Counter[bytes]) -> None:
        self._engine = engine
        self._working = working
        self._waits: dict[bytes, r.AwaitTurn] = {}
        self._by_slot: dict[bytes, list[Ticket]] = {}
        #: The tickets that neither waited nor had the turn at the last `sweep`.
        self._unused: set[bytes] = set()

    def wait_for(self, asked: w.WaitForTurn) -> r.AwaitTurn:
        """Return the request for a wait."""
        if (before := self._waits.get(asked.ticket)) is not None:
            self._engine.submit(r.EndWait(before))
            ticket = before.ticket
        else:
            require(len(self._waits) < 2 * w.OPEN_MAX, "number of tickets")
            ticket = self._engine.knowledge.new_ticket(asked.slot, asked.wish, asked.work_us)
            self._by_slot.setdefault(ticket.slot, []).append(ticket)
            if ticket.wish == FOR_WORK:
                self._working[ticket.slot] += 1
        self._unused.discard(asked.ticket)
        wait = self._waits[asked.ticket] = r.AwaitTurn(ticket, now_us() + asked.wait_us)
        return wait

    def renew(self, name: bytes) -> None:
        """Do `RenewTurn`."""
        if name in self._waits:
            self._engine.submit(r.RenewTurn(self._waits[name].ticket))

    def leave(self, name: bytes, header: bytes = b"") -> None:
        """Do `LeaveQueue`."""
        if (wait := self._waits.pop(name, None)) is None:
            return
        ticket = wait.ticket
        slot = wait.ticket.slot
        self._by_slot[slot].remove(ticket)
        if not self._by_slot[slot]:
            del self._by_slot[slot]
        if ticket.wish == FOR_WORK and (left := self._working.pop(slot) - 1):
            self._working[slot] = left
        self._engine.submit(r.EndWait(wait))
        self._engine.submit(r.LeaveQueue(ticket, Decided(header, b"") if header else None))

    def leave_all(self) -> None:
        """Give up the places of a worker that has gone."""
        for name in list(self._waits):
            self.leave(name)

    def sweep(self) -> None:
        """Give up the tickets that were unused twice in a row. Their worker may be stopped."""
        at_us = now_us()
        before = self._unused
        ended = [name for name, wait in self._waits.items() if wait.operation is None or wait.operation.finished]
        self._unused = {name for name in ended if self._waits[name].ticket.until_us < at_us}
        for name in sorted(before & self._unused):
            self.leave(name)

    def meets_others(self, slot: bytes) -> bool:
        """Return whether the worker should queue before its next change of `slot`. A call tells it too."""
        return slot not in self._by_slot and self._engine.knowledge.is_crowded(slot)

    def in_order(self, request: r.Request) -> r.Request | Unchanged | Conflict:
        """Return `request` so that it spoils no turn of another worker, or its outcome if it gives way."""
        if type(request) is r.CommitWrites and request.gives_way and any(map(self._is_out_of_turn, request.writes)):
            return Conflict({})
        if type(request) is r.ChangeSlot and self._is_out_of_turn(request.slot):
            if request.change == LOOK:
                return Conflict({})
            if type(request.change) is GivingWay:
                return Unchanged(b"", b"")
            if not isinstance(request.change, Unconditional | Swap):
                return replace(request, change=Unconditional(request.change))
        return request

    def _is_out_of_turn(self, slot: bytes) -> bool:
        return slot in self._working and not any(ticket.until_us for ticket in self._by_slot.get(slot, ()))
