"""Four simulated nodes, their configuration, and their faults."""

from __future__ import annotations

import asyncio
from typing import Final

from quorumcache.client import Client
from quorumcache.core.config import Configuration, NamespaceInfo, NodeInfo, SignedConfiguration, WriterInfo
from quorumcache.core.node.state import NodeLimits
from quorumcache.testing.byzantine import LIES
from sim.product.environment import FastKey
from sim.product.nodes import Machine, NodeProgram
from sim.product.plan import CLOCK_SKEW_US, OP_TIME_US
from sim.product.process import current
from sim.product.stage import Stage

_WRITER_NAMES: Final = ("app", "leaked")
_NODES: Final = 4
#: Few, because nodes look at each shard regularly.
_SHARDS: Final = 2


def signed_by_admin(configuration: Configuration) -> SignedConfiguration:
    """Return the configuration with the administrator's signature."""
    admin, unsigned = FastKey("admin"), SignedConfiguration(configuration, ())
    return SignedConfiguration(configuration, ((admin.public, admin.sign(unsigned.signed_message)),))


class Cluster:
    """A running cluster with the namespaces default, exact, maps and sets. `quota_bytes` limits the exact one."""

    def __init__(self, stage: Stage, name: str = "main", *, quota_bytes: int = 0) -> None:
        self.stage = stage
        self._draw = stage.world.random(f"cluster {name}")
        node_keys = [FastKey(f"{name} {number}") for number in range(_NODES)]
        configuration = Configuration(
            cluster_id=name,
            f=1,
            shards=_SHARDS,
            max_skew_us=CLOCK_SKEW_US,
            op_time_us=OP_TIME_US,
            grace_us=OP_TIME_US // 25,
            tls=False,
            admins=(FastKey("admin").public,),
            admins_needed=1,
            nodes=tuple(NodeInfo(i, f"n{i}", key.public, f"{name}-{i}.invalid:1") for i, key in enumerate(node_keys)),
            namespaces=(
                NamespaceInfo("default"),
                NamespaceInfo("exact", type="exact", quota_bytes=quota_bytes),
                NamespaceInfo("maps", type="map"),
                NamespaceInfo("sets", type="set"),
            ),
            writers=tuple(WriterInfo(writer, FastKey(writer).public) for writer in _WRITER_NAMES),
        )
        #: The configuration that new clients start with.
        self.signed = signed_by_admin(configuration)
        self._machines = [Machine(configuration, key, NodeLimits()) for key in node_keys]
        self._offsets_us = [stage.clock_offset_us() for _ in node_keys]
        self.nodes = [self._start(number) for number in range(_NODES)]

    def client(self, writer: str = "app", namespace: str = "default") -> Client:
        """Return a client for the running process."""
        client = Client(self.signed, key=FastKey(writer), namespace=namespace)
        connection = client._operations.connection
        current().on_end.append(lambda: connection.engine.abandon() if connection.engine.has_begun else None)
        return client

    def start_faults(self) -> None:
        """Let nodes lie, pause and restart as the plan says, for as long as the stage is faulty."""
        plan, faulty = self.stage.plan, self._draw.randrange(_NODES)
        if plan.node_fault == "lying":
            self.stage.spawn(self._lie(self._machines[faulty]))
        if plan.node_fault_s or plan.node_fault == "wiped":
            self.stage.spawn(self._disturb(faulty if plan.node_fault == "wiped" else None))

    def _start(self, number: int) -> NodeProgram:
        machine, stage = self._machines[number], self.stage
        process = stage.process(f"{machine.founding.cluster_id}-n{number}", self._offsets_us[number])
        return NodeProgram(machine, process, stage.network, self._draw)

    async def _lie(self, machine: Machine) -> None:
        while self.stage.is_faulty:
            machine.behaviour = self._draw.choice(LIES)(machine.key.sign)
            self.stage.report.event(f"node {self._machines.index(machine)} lies: {machine.behaviour.name}", "lies")
            await asyncio.sleep(self._draw.uniform(0.5, 4))
        machine.behaviour = None

    async def _disturb(self, wiped: int | None) -> None:
        """Stop one node after the other. Only the node `wiped` ever loses its disk."""
        stage, draw = self.stage, self._draw
        while True:
            await asyncio.sleep(draw.expovariate(1 / (stage.plan.node_fault_s or 5)))
            if not stage.is_faulty:
                return
            number = wiped if wiped is not None and draw.random() < 0.5 else draw.randrange(_NODES)
            process, duration_us = self.nodes[number].process, stage.plan.duration_us(draw)
            if number != wiped and draw.random() < 0.4:
                stage.pause(process, duration_us)
                await asyncio.sleep(duration_us / 1e6)
                continue
            stage.kill(process)
            await asyncio.sleep(duration_us / 1e6)
            if number == wiped:
                self._machines[number].state.disk = None
            stage.report.event(f"node {number} starts {'empty' if number == wiped else 'again'}", "node restarts")
            self.nodes[number] = self._start(number)
