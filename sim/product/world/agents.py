"""Lets a simulation test agents, the local processes through which many workers share one client.

A simulated process has no Unix sockets. So the real agent and its workers talk through pipes in memory. An agent that
is killed starts again after a short time, as under a service manager.
"""

import asyncio
import errno
from collections.abc import Callable
from typing import Any, Final

from quorumcache.agent.agent import Agent
from quorumcache.client import Client
from quorumcache.core.config.files import to_toml
from quorumcache.driver.worker.address import AgentAddress
from quorumcache.driver.worker.messages import Description
from quorumcache.errors import PermissionDenied
from sim.machines.environment import FastKey
from sim.machines.process import Process, current
from sim.product.world.cluster import DATA_KEYS, Cluster

#: A service manager starts a dead agent again after this time.
RESTART_S: Final = 0.3


class _Pipe(asyncio.Transport):
    """One end of a connection. Written bytes arrive even if its process dies."""

    peer: _Pipe
    protocol: asyncio.Protocol

    def __init__(self, process: Process) -> None:
        super().__init__()
        self._process = process
        self._is_closed = False
        process.on_death.append(self.abort)

    def begin(self, make: Callable[[], asyncio.Protocol]) -> None:
        self.protocol = make()
        self.protocol.connection_made(self)

    def write(self, data: Any) -> None:
        if not self._is_closed:
            self.peer._process.call_soon(self.peer._receive, data)

    def _receive(self, data: bytes) -> None:
        if not self._is_closed:
            self.protocol.data_received(data)

    def abort(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._process.call_soon(lambda: self.protocol.connection_lost(None))
            self.peer._process.call_soon(self.peer.abort)

    def is_closing(self) -> bool:
        return self._is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because a pipe is never full."""


class _BlockingSocket(asyncio.Protocol):
    """The socket on which a worker's thread waits."""

    def __init__(self) -> None:
        self._data = b""

    @property
    def is_readable(self) -> bool:
        return bool(self._data) or self._pipe.is_closing()

    def connection_made(self, transport: Any) -> None:
        self._pipe: _Pipe = transport
        self.close, self.fileno = transport.abort, int

    def data_received(self, data: bytes) -> None:
        self._data += data

    def send(self, data: memoryview, _flags: int) -> int:
        if self._pipe.is_closing():
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        self._pipe.write(bytes(data))
        return len(data)

    def recv(self, _size: int) -> bytes:
        data, self._data = self._data, b""
        return data


class SimulatedAgent(AgentAddress):
    """An agent that starts again after each death. Workers take this object as their `agent`."""

    def __init__(
        self, cluster: Cluster, new_process: Callable[[], Process], writer: str = "app", *, verify: bool = False
    ) -> None:
        super().__init__("/agent.sock")
        self._cluster = cluster
        self._new_process = new_process
        self._key = FastKey(writer)
        encrypted = [each.name for each in cluster.signed.configuration.namespaces if each.encryption == "client"]
        self._description = Description(to_toml(cluster.signed), self._key.public, verify, encrypted)
        self._agent: Agent | None = None
        self._restart: asyncio.TimerHandle | None = None
        self._start()

    @property
    def client(self) -> Client | None:
        """The agent's own client, or None while it starts."""
        return self._agent.client if self._agent else None

    def description(self) -> Description:
        return self._description

    def open(self) -> Any:
        self._join(socket := _BlockingSocket())
        return socket

    async def connect(self, protocol: asyncio.Protocol) -> None:
        self._join(protocol)

    def _join(self, protocol: asyncio.Protocol) -> None:
        if self._agent is None or self.process.is_dead:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        ours = _Pipe(current())
        theirs = _Pipe(self.process)
        ours.peer, theirs.peer = theirs, ours
        self.process.call_soon(theirs.begin, self._agent.session)
        ours.begin(lambda: protocol)

    def worker(self, **options: Any) -> Client:
        """Return a client for the running process."""
        return self._cluster.adopt(Client(agent=self, **options))

    def stop(self) -> None:
        """Kill the agent, and do not start it again."""
        self.process.kill()
        assert self._restart is not None
        self._restart.cancel()

    def _start(self) -> None:
        self._agent, self.process = None, self._new_process()
        self.process.on_death.append(self._start_later)
        self.process.create_task(self._serve())

    def _start_later(self) -> None:
        self._restart = self._cluster.stage.director.call_later(RESTART_S, self._start)

    async def _serve(self) -> None:
        cluster = self._cluster
        data_keys = DATA_KEYS if self._description.encrypted else None
        client = Client(cluster.signed, key=self._key, data_keys=data_keys, verify=self._description.verifies)
        agent = Agent(cluster.adopt(client), lambda description: setattr(self, "_description", description))
        try:
            await agent.start()
            self._agent = agent
            await agent.run()
        except PermissionDenied as error:
            cluster.stage.report.event(f"{self.process.name} ends: {error}")
