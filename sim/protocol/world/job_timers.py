"""Runs the background jobs of a node's lifecycle on virtual time, as quorumcache/node/job_tasks.py does with tasks."""

from collections.abc import Callable

from quorumcache.core import messages as m
from quorumcache.core.node.lifecycle import Lifecycle
from quorumcache.core.node.lifecycle.jobs import BackgroundJob, Outbox
from sim.base.clock import Clock, World
from sim.protocol.world.addresses import Port


class JobTimers:
    """The timers of one node. A job begins only if `runs` allows it.

    `after_step` is called after each step of a job, before its requests are sent.
    """

    def __init__(
        self,
        world: World,
        clock: Clock,
        port: Port,
        runs: Callable[[BackgroundJob], bool],
        after_step: Callable[[], None],
    ) -> None:
        self._runs = runs
        self._world = world
        self._clock = clock
        self._port = port
        self._after_step = after_step
        #: The peers that each job has sessions with. It has none until it begins.
        self._sessions: dict[BackgroundJob, list[int]] = {}

    def update(self, lifecycle: Lifecycle) -> None:
        """Schedule each new job, and forget the jobs that have ended."""
        known, self._sessions = self._sessions, {}
        for job in lifecycle.jobs:
            self._sessions[job] = known.get(job, [])
            if job not in known:
                wait_us = max(0, job.begin_us - self._clock.read_us())
                self._world.at(self._world.now_us + wait_us, self._begin, lifecycle, job)

    def stop(self) -> None:
        """Forget all jobs."""
        self._sessions = {}

    def receive(self, lifecycle: Lifecycle, reply: m.Reply) -> None:
        """Give a reply to each job that has a session with its sender. Jobs know their own replies by the id."""
        for job, peers in list(self._sessions.items()):
            if peers and (peer := self._port.sender_in(job.configuration)) in peers:
                self._send(job, lifecycle.receive(job, peer, reply, self._clock.read_us()))

    def _begin(self, lifecycle: Lifecycle, job: BackgroundJob) -> None:
        if job in self._sessions and self._runs(job):
            self._sessions[job] = job.peers()
            job.on_work = lambda: self._world.at(self._world.now_us, self._wake, lifecycle, job)
            self._wake(lifecycle, job)

    def _wake(self, lifecycle: Lifecycle, job: BackgroundJob) -> None:
        if job not in self._sessions:
            return
        now_us = self._clock.read_us()
        self._send(job, lifecycle.wake(job, now_us))
        pause_us = job.pause_us(now_us)
        if pause_us is not None:
            self._world.at(self._world.now_us + pause_us, self._wake, lifecycle, job)

    def _send(self, job: BackgroundJob, outbox: Outbox) -> None:
        self._after_step()
        for peers, request in outbox:
            for peer in peers:
                if peer in self._sessions.get(job, ()):
                    self._port.send_in(job.configuration, peer, request)
