"""Deliberate bugs (mutants) that test the simulator's checks of agents.

An agent is a local process through which many worker processes share one client. Each mutant removes one precaution
that this sharing needs. For example, a worker repeats its requests after the agent has crashed, or one worker starves
the others. The test scenario (*workload*) `agents` must detect each mutant that names no other.
"""

from functools import partial
from typing import Any

from msgspec.structs import replace

from quorumcache.agent.requests import Requests
from quorumcache.agent.round_robin import RoundRobin
from quorumcache.agent.session import WorkerSession
from quorumcache.agent.turns import WorkerTurns
from quorumcache.driver.namespace.changers import InPlaceOf
from quorumcache.driver.runtime.requests import ReadCopy
from quorumcache.driver.worker import engine
from quorumcache.driver.worker.channel import AgentChannel
from quorumcache.driver.worker.view import AgentView
from sim.base.patches import Patches
from sim.machines.process import current
from sim.protocol.mutants.base import add

_add = partial(add, workload="agents")


@_add("agent: workers write siblings of one key at once")
def _agent_overlaps_siblings(patches: Patches) -> None:
    patches.set(WorkerSession, "_key_of_sibling", lambda self, slot: b"")


@_add("agent: a worker's result replaces any entry", workload="workers", action="exact.update")
def _agent_replaces_blindly(patches: Patches) -> None:
    patches.set(InPlaceOf, "__call__", lambda self, header, salted, cluster_us: self.change)


@_add("agent: a worker sends its open requests to the next agent", workload="workers", action="collections.count")
def _worker_sends_again(patches: Patches) -> None:
    @patches.around(AgentChannel, "_lose")
    def lose_and_repeat(lose: Any, self: AgentChannel, connection: object) -> None:
        sent, self._sent = self._sent, {}
        lose(self, connection)
        for asked in sent.values():
            self.ask(*asked)


@_add("agent: a request is sent however long it has lain in the socket")
def _agent_sends_old_requests(patches: Patches) -> None:
    patches.set(WorkerSession, "_obstacle", lambda self, sent_us: self.shared.problem)


@_add("agent: a closed socket keeps its places in lines")
def _agent_keeps_dead_places(patches: Patches) -> None:
    patches.set(WorkerTurns, "leave_all", lambda self: None)


@_add("agent: values are not encrypted")
def _agent_does_not_seal(patches: Patches) -> None:
    patches.wrap(Requests, "_write", lambda write: lambda *given: replace(write(*given), seal=None))


@_add("agent: a worker's wish for verify is ignored")
def _agent_ignores_verify(patches: Patches) -> None:
    patches.wrap(WorkerSession, "_refusal_of", lambda own: lambda self, hello: own(self, replace(hello, verify=False)))


@_add("agent: a worker keeps its copy whatever the agent has read", workload="workers", action="near.near_get")
def _worker_trusts_copy(patches: Patches) -> None:
    patches.wrap(engine, "outcome_of", lambda own: lambda x, y: x.copy.data if type(x) is ReadCopy else own(x, y))


@_add("agent: a worker takes its own clock for cluster time")
def _worker_uses_own_clock(patches: Patches) -> None:
    patches.set(AgentView, "cluster_us", lambda self: current().world.now_us + current().offset_us)


@_add("agent: a worker keeps the window until its backlog is empty")
def _agent_serves_greedy_first(patches: Patches) -> None:
    @patches.around(RoundRobin, "begin")
    def begin_and_stay(begin: Any, self: RoundRobin) -> None:
        first = next(iter(self._owners))
        begin(self)
        if first in self._owners:
            self._owners.move_to_end(first, last=False)
