"""One run of a batch's jobs in memory, with the waiting jobs that they wake."""

from collections.abc import Callable
from typing import Any

from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.executor.job import DROPPED, CommandJob, TooLarge, Wait
from quorumcache.redis_store.executor.turns import GatewayTurns
from quorumcache.redis_store.executor.waiters import Waiters, WaitingJob
from quorumcache.redis_store.keyspace.view import JOINED_BYTES_MAX, NotLoaded, View
from quorumcache.redis_store.records import NO_RECORD, STRING, kind_in, kind_of


class Attempt:
    """Runs jobs on `view`. The results count only if the view is complete, and is then committed.

    All attempts of a batch share the list `claimed`. Each adds the waiting jobs that it runs (waiters.py).
    """

    __slots__ = ("_claimed", "_turns", "_waiters", "blocked", "replies", "view")

    def __init__(self, view: View, waiters: Waiters, turns: GatewayTurns, claimed: list[WaitingJob]) -> None:
        self.view = view
        self._waiters = waiters
        self._turns = turns
        self._claimed = claimed
        self.replies: dict[CommandJob, Any] = {}
        #: The jobs that began to wait. Some may be in `replies` too, because a later job served them.
        self.blocked: list[WaitingJob] = []

    def run(self, jobs: list[CommandJob]) -> None:
        """Run the jobs in order. Waiting jobs come first, so that a later command cannot take their items."""
        view = self.view
        awaited = self._waiters.by_slot
        if awaited:
            for job in jobs:
                view.names.update({slot: name for slot, name in job.names.items() if slot in awaited})
            view.ready.extend(view.names)
            self._serve()
        joined_bytes = 0
        for job in jobs:
            if joined_bytes > JOINED_BYTES_MAX:
                raise TooLarge("ERR these jobs read too much together")  # The batch is split.
            view.joined_bytes, ready_count = 0, len(view.ready)
            result = ErrorReply(DROPPED) if job.is_unwanted() else self._result_of(job.run)
            joined_bytes += view.joined_bytes
            if type(result) is Wait:
                self.blocked.append(WaitingJob(job, result, view.now_us))
            else:
                self.replies[job] = result
            if job is not jobs[-1] and (written := view.ready[ready_count:]):
                strings = (slot for slot in written if kind_of(view.roots.get(slot, NO_RECORD)) == STRING)
                view.passed_strings.update(strings)
            if awaited or self.blocked:
                self._serve()

    def has_unwanted(self) -> bool:
        """Return whether a job has run whose client has given up since. The jobs then have to run again without it."""
        return any(job.is_unwanted() and str(reply) != DROPPED for job, reply in self.replies.items())

    def _result_of(self, run: Callable[[View], Any]) -> Any:
        view = self.view
        view.begin_command()
        try:
            return run(view)
        except TooLarge:
            raise
        except ErrorReply as error:
            return error.as_reply()
        except NotLoaded:
            return None  # The view notes what is missing. Later jobs still run, so that all is loaded together.

    def _serve(self) -> None:
        view = self.view
        while view.ready:
            slot = view.ready.pop(0)
            fresh = [waiter for waiter in self.blocked if slot in waiter.wait.names]
            for waiter in (*self._waiters.by_slot.get(slot, ()), *fresh):
                if not waiter.wait.needs_keys and kind_in(view.root(slot).data or b"") != waiter.wait.kind:
                    continue
                if waiter.job in self.replies or waiter.is_over or waiter.job.is_abandoned:
                    continue
                if waiter.wait.takes_turns and not self._turns.is_turn_of(slot, waiter.since_us, view.now_us):
                    break
                if waiter in fresh or self._claim(waiter):
                    self._wake(waiter)

    def _wake(self, waiter: WaitingJob) -> None:
        ready_count = len(self.view.ready)
        result = self._result_of(waiter.wait.run)
        if type(result) is Wait:
            del self.view.ready[ready_count:]  # A command that writes and then waits must not wake itself.
        else:
            self.replies[waiter.job] = result

    def _claim(self, waiter: WaitingJob) -> bool:
        if waiter.claimed_by is None:
            waiter.claimed_by = self._claimed
            self._claimed.append(waiter)
        return waiter.claimed_by is self._claimed
