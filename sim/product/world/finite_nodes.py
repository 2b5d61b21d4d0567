"""A simulated node that can be overloaded, because each request costs it virtual time.

An ordinary simulated node answers in no time, so requests never queue up there. This node spends the CPU times in
processor.py. After the handshake, the real `NodeServer` serves its connections. So the real scheduler decides which
client gets the next time slice.
"""

import random
from collections.abc import Sequence
from functools import partial
from typing import Any, cast

from aiohttp import WSMessage

from quorumcache.core import messages as m
from quorumcache.core.node.split_requests import PIECE_COUNT, SplitRequest
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.net.serving import answers, fair_scheduler, server
from quorumcache.net.serving.held_answers import HeldAnswers
from quorumcache.telemetry.node_status import NodeStatus
from quorumcache.testing.late_frames import LateServer
from quorumcache.wire.codec import Unreadable
from sim.base.patches import Patches
from sim.machines import processor
from sim.machines.network import Network, Socket
from sim.machines.nodes import Machine, NodeProgram
from sim.machines.process import current
from sim.machines.processor import FiniteProcess


def simulate_scheduler(patches: Patches, slowness: int) -> None:
    """Put the nodes' scheduler on virtual time. A time slice of a slow CPU holds as much work as a real one."""

    def clock_ns() -> int:
        return round(current().time() * 1e9)

    patches.set(
        server,
        "FairScheduler",
        partial(fair_scheduler.FairScheduler, fair_scheduler.QUANTUM_NS * slowness, clock_ns=clock_ns),
    )
    for module, name in ((answers, "SLICE_NS"), (fair_scheduler, "BURST_NS"), (fair_scheduler, "DEBT_NS_MAX")):
        patches.wrap(module, name, lambda real_ns: real_ns * slowness)


class FiniteNode(NodeProgram):
    """One life of such a node. Its public methods are those of the server's `Handler`. It holds no requests."""

    process: FiniteProcess

    def __init__(self, machine: Machine, process: FiniteProcess, network: Network, draw: random.Random) -> None:
        super().__init__(machine, process, network, draw, AntiEntropy)
        self._server = LateServer(
            self.node.configuration, machine.key, self, host="", port=0, wrap=self._frame, delay_s=self._delay_s
        )
        #: The cost that each unfinished request has left.
        self._left_us: dict[SplitRequest, int] = {}
        process.create_task(self._server._backlog.run())

    def handle(self, request: m.Request, client: bytes) -> m.Reply | None:
        self.process.spend(processor.request_us(request))
        return self._handle(request, client)

    def cut(self, request: m.Request) -> SplitRequest | None:
        return self.lifecycle.membership.cut(request) if self.machine.behaviour is None else None

    def go_on(self, piecewise: SplitRequest, client: bytes) -> m.Reply | None:
        cost_us = left_us = self._left_us.pop(piecewise, processor.request_us(piecewise.request))
        reply = self.lifecycle.membership.go_on(piecewise, self._clock_us(), client)
        if not piecewise.finished:
            cost_us = min(left_us, PIECE_COUNT * processor.WRITE_US)
            self._left_us[piecewise] = left_us - cost_us
        self.process.spend(cost_us)
        return reply

    def gather(self) -> Sequence[m.Reply]:
        return self.lifecycle.ballots.gather() if self.machine.behaviour is None else ()

    def sign(self) -> None:
        self.lifecycle.ballots.sign()

    def stored(self, answered: Sequence[m.Request] = ()) -> bool:
        self._store()
        return True

    def lacking(self, request: m.Request) -> int:
        return 0

    def fetch(self) -> bool:
        return True

    def hold(self, request: m.Request, reply: m.Reply, asker: HeldAnswers, client: bytes) -> bool:
        return False

    def forget(self, asker: HeldAnswers) -> None:
        """Do nothing."""

    def clock_us(self) -> int:
        return self._clock_us()

    def status(self) -> NodeStatus:
        return {}

    def _signature(self, message: bytes) -> bytes:
        self.process.spend(processor.SIGNATURE_US)
        return super()._signature(message)

    def _verify(self, public: bytes, message: bytes, signature: bytes) -> bool:
        self.process.spend(processor.VERIFICATION_US)
        return super()._verify(public, message, signature)

    async def _frame(self, frame: bytes) -> bytes | None:
        return frame if self.machine.behaviour is None else await self.machine.behaviour.frame(frame)

    async def _serve(self, socket: Socket) -> None:
        self.process.spend(processor.HANDSHAKE_US)
        if (channel := await self._open(socket)) is not None:
            session = cast(Any, _Session(socket, self.process))
            try:
                await self._server._serve(session, channel, session)
            except Unreadable:
                if not socket.is_closed:  # The server itself cuts a session with too many pings.
                    raise
        socket.cut()


class _Session:
    """Stands in for the server's WebSocket and its `HttpConnection`, and spends the time of each frame."""

    def __init__(self, socket: Socket, process: FiniteProcess) -> None:
        self.unread_bytes = 0
        self.ping = socket.ping
        self.cut = socket.cut
        self._socket = socket
        self._process = process

    @property
    def received_bytes(self) -> int:
        """A number that grows with each message that the client sends."""
        return self._socket.peer.arrival_us

    async def receive(self) -> WSMessage:
        message = await self._socket.receive()
        self._spend(message.data or b"")
        return message

    async def send_bytes(self, data: bytes) -> None:
        self._spend(data)
        await self._socket.send_bytes(data)

    async def pong(self, data: bytes) -> None:
        self._spend(data)
        await self._socket.pong(data)

    def _spend(self, frame: bytes) -> None:
        self._process.spend(processor.FRAME_US + len(frame) * processor.BYTE_US)
