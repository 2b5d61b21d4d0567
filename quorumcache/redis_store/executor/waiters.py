"""The jobs that wait in commands such as BLPOP, in the order in which they came.

A batch that finds or writes one of their keys *claims* them and runs them itself, so a push and its pop share a commit.
"""

import asyncio
from dataclasses import dataclass
from typing import Any

from quorumcache.redis_store.executor.job import CommandJob, Wait


@dataclass(slots=True, eq=False)
class WaitingJob:
    """A waiting job. `since_us` is in cluster time."""

    job: CommandJob
    wait: Wait
    since_us: int
    #: The batch that runs the job at the moment. The job cannot end meanwhile, because it may be taking an item.
    claimed_by: object = None
    is_over: bool = False
    timer: asyncio.TimerHandle | None = None


class Waiters:
    """All waiting jobs of a gateway."""

    def __init__(self) -> None:
        #: Slot -> the jobs that wait for it, the oldest first.
        self.by_slot: dict[bytes, dict[WaitingJob, None]] = {}
        self._by_job: dict[CommandJob, WaitingJob] = {}
        #: Set when a job begins to wait.
        self.arrived = asyncio.Event()

    def __len__(self) -> int:
        return len(self._by_job)

    def add(self, waiter: WaitingJob) -> None:
        """Let a job wait until it is served, or its time is over."""
        self._by_job[waiter.job] = waiter
        for slot in waiter.wait.names:
            self.by_slot.setdefault(slot, {})[waiter] = None
        self.arrived.set()
        if waiter.job.is_abandoned:
            self.end(waiter.job)
        elif waiter.wait.timeout_s:
            waiter.timer = asyncio.get_running_loop().call_later(waiter.wait.timeout_s, self.end, waiter.job)

    def end(self, job: CommandJob) -> None:
        """End the wait of a job as if its time were over."""
        if waiter := self._by_job.get(job):
            waiter.is_over = True
            if waiter.claimed_by is None:
                self.release(waiter)

    def release(self, waiter: WaitingJob) -> None:
        """End the claim of a batch that did not serve the job."""
        waiter.claimed_by = None
        if waiter.is_over:
            self.answer(waiter, waiter.job.refusal or waiter.wait.reply)

    def answer(self, waiter: WaitingJob, reply: Any) -> None:
        """Remove a job, and give it its reply."""
        del self._by_job[waiter.job]
        if waiter.timer is not None:
            waiter.timer.cancel()
        for slot in waiter.wait.names:
            del self.by_slot[slot][waiter]
            if not self.by_slot[slot]:
                del self.by_slot[slot]
        waiter.job.done(reply)
