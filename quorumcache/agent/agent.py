"""The life of an agent. It opens no socket itself, so the simulator runs the same class."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from typing import Final

from quorumcache.agent.session import WorkerSession
from quorumcache.agent.shared import Shared
from quorumcache.client import Client
from quorumcache.client.metrics import client_metrics
from quorumcache.core.client.outcome import UNAVAILABLE, Failed
from quorumcache.core.config.model import EXACT
from quorumcache.driver.exact.abandoned import keep_ending_marks
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime.node_connection import own_engine
from quorumcache.driver.runtime.outcomes import failure_of
from quorumcache.driver.worker.messages import BEATS, STOPPING, Description
from quorumcache.errors import PermissionDenied, Unavailable
from quorumcache.net.serving.open_files import OpenFiles
from quorumcache.net.serving.stopping import drained
from quorumcache.telemetry.prometheus import Metrics

BEAT_S_MAX: Final = 1.0
#: A stopping agent waits so long at least, so that busy workers learn to keep their next requests.
_DRAIN_POLL_S: Final = 0.1
#: A worker hangs up after a timeout, and connects again for its next call.
_UNUSED_S: Final = 1.0

_log: Final = logging.getLogger("quorumcache.agent")


class Agent:
    """Runs the requests of workers on `client`. `describe` gets the description at the start, and in each epoch."""

    _shared: Shared

    def __init__(
        self,
        client: Client,
        describe: Callable[[Description], None],
        *,
        outlasts_denial: bool = False,
        outlasts_workers: bool = True,
    ) -> None:
        """`outlasts_denial`: if the cluster does not know the key, tell the workers, and keep trying.

        `outlasts_workers`: answer a commit before its keys are released, because no worker's exit ends this agent.
        """
        self._outlasts_denial = outlasts_denial
        self._outlasts_workers = outlasts_workers
        self.client = client
        self._describe = describe
        self._sessions: dict[WorkerSession, None] = {}
        self._events = Counter({"refused": 0, "dropped": 0})
        self.open_files = OpenFiles("agent")

    @property
    def problem(self) -> str:
        """Why the agent has not reached the cluster yet, or an empty string."""
        return "" if self._shared.problem is None else self._shared.problem.detail

    @property
    def has_workers(self) -> bool:
        """Whether any worker is connected."""
        return bool(self._sessions)

    async def start(self) -> None:
        """Try to connect. Workers may come even if that fails. Raises PermissionDenied for an unknown key."""
        operations = operations_of(self.client)
        problem = None
        try:
            await operations.connection.open()
        except Unavailable as error:
            problem = Failed(UNAVAILABLE, f"nothing was sent, because the agent has no quorum yet: {error}", True)
        except PermissionDenied as error:
            if not self._outlasts_denial:
                raise
            problem = failure_of(error)
        engine = own_engine(operations.connection)
        if self._outlasts_workers:
            engine.knowledge.answer_commits_early()
        if problem is None or not hasattr(self, "_shared") or self._shared.engine is not engine:
            self._shared = Shared(engine, operations._keyring, problem, self._events)
            self._describe(self._shared.description)
            self._close_sessions()

    def session(self) -> WorkerSession:
        """Return the protocol for a new connection."""
        return WorkerSession(self._shared, self._sessions, self.open_files)

    async def run(self) -> None:
        """Keep the workers informed, and the client connected, until this is cancelled."""
        described = self._shared.description
        while True:
            shared = self._shared
            await asyncio.sleep(min(BEAT_S_MAX, shared.engine.configuration.op_time_us / BEATS / 1e6))
            shared.refresh()
            shared.describe_state()
            for session in list(self._sessions):
                if shared.engine.closed or session.shared is not shared:
                    session.close()
                else:
                    session.beat()
            if shared.engine.closed:
                shared.problem = STOPPING
            if not shared.engine.is_open:
                await self.start()
                continue
            for space in shared.engine.configuration.namespaces:
                if space.type == EXACT:
                    keep_ending_marks(shared.engine, space.name.encode())
            # A program may start just after its namespace or its right was added.
            shared.engine.ask_for_next_epoch(rounds=1)
            if shared.description != described:
                described = shared.description
                try:
                    self._describe(described)
                except OSError as error:
                    _log.warning("new workers learn of this epoch only at their first call: %s", error)

    async def until_unused(self) -> None:
        """Return when no worker has been connected for `_UNUSED_S`."""
        unused_s = 0.0
        while unused_s < _UNUSED_S:
            await asyncio.sleep(_DRAIN_POLL_S)
            unused_s = 0.0 if self._sessions else unused_s + _DRAIN_POLL_S

    async def stop(self) -> None:
        """Refuse further requests, finish the open operations within op_time, and end all connections."""
        self._shared.problem = STOPPING
        await asyncio.sleep(_DRAIN_POLL_S)
        op_time_s = self._shared.engine.configuration.op_time_us / 1e6
        if cut_count := await drained(lambda: sum(session.owes_answers for session in self._sessions), op_time_s):
            _log.warning("the agent stops although %d worker(s) have not got or read all answers", cut_count)
        self._close_sessions()
        await asyncio.sleep(0)  # Their places in queues are given up in the next loop iteration.

    def _close_sessions(self) -> None:
        for session in list(self._sessions):
            session.close()

    def metrics(self) -> Metrics:
        """Return the metrics of the agent and its client."""
        metrics = client_metrics(self.client)
        sessions = self._sessions
        number = metrics.number
        number("agent_connections", "Connections of workers.", len(sessions))
        number("agent_connections_blocked", "Connections that do not read.", sum(x.is_blocked for x in sessions))
        number("agent_requests_open", "Requests without an answer.", sum(len(x.jobs) for x in sessions))
        number("agent_requests_waiting", "Requests that wait for a place.", sum(len(x.backlog) for x in sessions))
        number("agent_held_bytes", "The buffers of all connections.", sum(x.held_bytes() for x in sessions))
        metrics.by_label("agent_connections_ended_total", "Connections that the agent ended.", "reason", self._events)
        self.open_files.add_metrics(metrics)
        return metrics
