"""A worker's places in queues. The agent has the real tickets, and gives them up when the connection ends."""

from collections.abc import Callable

from quorumcache.core.client.operation import NEVER_US
from quorumcache.core.client.outcome import Decided, Failed, Outcome
from quorumcache.core.client.tickets import Ticket
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.worker import messages as w
from quorumcache.driver.worker.channel import AgentChannel
from quorumcache.driver.worker.view import AgentView


class Places:
    """Carries out `AwaitTurn`, `RenewTurn` and `LeaveQueue`."""

    def __init__(self, view: AgentView, channel: AgentChannel) -> None:
        self._tickets = view.tickets
        self._channel = channel

    def wait(self, ticket: Ticket, until_us: int, has_left: Callable[[], bool], then: Callable[[], None]) -> None:
        """Call `then` when the wait has ended, with a turn or without."""

        def end(call: w.Called | Failed) -> None:
            if isinstance(call, w.Called) and call.until_us:
                ticket.until_us, ticket.entry = call.until_us - self._channel.lead_us, call.entry
                ticket.turn_us, ticket.needs_us, ticket.is_crowded = call.turn_us, call.needs_us, call.is_crowded
                self._tickets.note_crowd(ticket.slot, now_us(), is_crowded=call.is_crowded)
            then()

        self._tickets.note_waiting(ticket)
        wait_us = max(0, min(until_us, NEVER_US >> 1) - now_us())
        self._channel.ask(w.WaitForTurn(ticket.name, ticket.slot, ticket.wish, ticket.needs_us, wait_us), has_left, end)

    def renew(self, ticket: Ticket) -> None:
        """Let a turn begin again, unless it is over."""
        if now_us() < ticket.until_us:
            ticket.until_us = now_us() + ticket.turn_us
            self._channel.tell(w.Renew(ticket.name))

    def leave(self, ticket: Ticket, outcome: Outcome | None = None) -> None:
        """Give up a place."""
        self._tickets.close(ticket)
        if ticket.is_crowded:
            self._tickets.note_crowd(ticket.slot, now_us())
        self._channel.tell(w.Leave(ticket.name, outcome.header if isinstance(outcome, Decided) else b""))
