"""A cluster with real time limits, its clients, and the record of the writes that reach its nodes."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import header_expires_at, header_is_delete, header_is_mark, header_slot
from quorumcache.errors import Unavailable
from quorumcache.testing.behaviours import Silent
from sim.base.clock import START_US
from sim.machines.nodes import NodeProgram
from sim.product.day.loops import ProgramProcess
from sim.product.day.promises import Write
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage
from sim.protocol.adversary.catalogue import DRAWN_BEHAVIOURS

#: All slots of a call have its key in their names, in this form.
_KEY: Final = re.compile(rb"<[a-z0-9 ]+>")
#: The share of a round trip that varies, and the time for which a client may gather a batch.
_JITTER: Final = 0.1
_BATCH_S: Final = 0.005
#: This is longer than any run.
_HUNG_US: Final = 3600 * 10**6


@dataclass(frozen=True)
class Server:
    """A process of the program, with its connected client."""

    process: ProgramProcess
    cache: Client
    #: The name of its agent, if it has one.
    sender: str = ""


class Site:
    """The cluster and the servers of one day."""

    def __init__(self, stage: Stage, *, has_agents: bool = False) -> None:
        self.stage = stage
        self.plan = stage.plan
        self.draw = stage.world.random("day")
        self.now_s = stage.director.time
        #: The time that the checkers allow for one round trip.
        self.trip_s = (1 + _JITTER) * self.plan.round_trip_ms / 1000 + _BATCH_S
        self.writes: list[Write] = []
        self._one_way_us = round(self.plan.round_trip_ms * 500)
        stage.network.latency_us = round(_JITTER * self._one_way_us)
        self._cluster = Cluster(stage, more=[NamespaceInfo("siblings", type="siblings")], has_real_times=True)
        stage.patches.wrap(NodeProgram, "_answer", self._noting_writes)
        self._draw_agent = draw = stage.world.random("agents")
        names = [f"agent {number}" for number in range(draw.choice((1, 1, 2, 4)) * has_agents)]
        self._agents = [SimulatedAgent(self._cluster, partial(self._process, name)) for name in names]

    def break_node(self) -> Callable[[], None]:
        """Let one node be dead, hang or lie from now on. Return the function that ends this fault."""
        draw = self.stage.world.random("faulty day")
        cluster = self._cluster
        number = draw.randrange(len(cluster.nodes))
        node = cluster.nodes[number]
        fault = draw.choice(("dead", "hung", "silent", *["lying"] * 3))
        if fault == "dead":
            self.stage.kill(node.process)
        elif fault == "hung":
            self.stage.pause(node.process, _HUNG_US)
        else:
            lie = Silent if fault == "silent" else draw.choice(DRAWN_BEHAVIOURS)
            node.machine.behaviour = lie(node.machine.key.sign)
            self.stage.report.event(f"node {number} lies: {lie.name}", "lies")

        def repair() -> None:
            node.machine.behaviour = None
            if node.process.is_stopped:
                node.process.kill()
                cluster.nodes[number] = cluster._start(number)

        return repair

    async def connect(self, count: int, name: str = "client") -> list[Server]:
        """Start `count` servers. Return none after a violation."""
        try:
            return await asyncio.gather(*(self._connect(f"{name} {number}") for number in range(count)))
        except Unavailable as error:
            self.judge("no-failure", [f"a client cannot connect: {error!r}"])
            return []

    async def run[T](self, server: Server, work: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Return `await work(*arguments)`, which runs in a new task of `server`."""
        return await self.stage.run_in(server.process, lambda: work(*arguments))

    def judge(self, checker: str, problems: Iterable[str]) -> None:
        """Give a verdict that names the first of `problems`."""
        first, *more = list(problems) or [""]
        self.stage.report.verdict(checker, f"{first} (and {len(more)} more)" if more else first)

    def _process(self, name: str) -> ProgramProcess:
        process = self.stage.process(name, kind=ProgramProcess)
        assert isinstance(process, ProgramProcess)
        process.distance_us = round((1 - _JITTER) * self._one_way_us)
        return process

    async def _connect(self, name: str) -> Server:
        process = self._process(name)
        agent = self._draw_agent.choice(self._agents) if self._agents else None
        process.is_eager = self.plan.task_start == "eager"
        make = self._cluster.client if agent is None else agent.worker
        client = await self.stage.run_in(process, lambda: make().__aenter__())
        return Server(process, client.namespace(serializer="json"), "" if agent is None else agent.process.name)

    def _noting_writes(self, answer: Callable[..., list[bytes]]) -> Callable[..., list[bytes]]:
        def note_and_answer(node: NodeProgram, session: Any, requests: list[m.AnyRequest]) -> list[bytes]:
            if isinstance(sender := session[0].peer.process, ProgramProcess):
                for request in requests:
                    self._note(sender.name, request)
            return answer(node, session, requests)

        return note_and_answer

    def _note(self, client: str, request: m.AnyRequest) -> None:
        if isinstance(request, m.Read | m.ReadFull):
            keys = dict.fromkeys(key[0].decode() for key in map(_KEY.search, request.slots) if key)
            self.writes += [Write(client, key, self.now_s(), is_secret=True) for key in keys]
        if isinstance(request, m.Vote | m.Lock):
            headers = [request.header]
        elif isinstance(request, m.Prepare | m.VoteAll | m.LockAll):
            headers = request.headers
        else:
            return
        is_secret = isinstance(request, m.VoteAll) and not request.salted
        for header in headers:
            if key := _KEY.search(header_slot(header)):
                expires_us = 0 if header_is_delete(header) or header_is_mark(header) else header_expires_at(header)
                expires_s = (expires_us - START_US) / 1e6 if expires_us else None
                self.writes.append(Write(client, key[0].decode(), self.now_s(), expires_s, is_secret))
