"""Connects simulated processes without real sockets, so that the seed decides when each message arrives.

The connections stand in for aiohttp's WebSockets, so the product's real connection code (`Link`) runs on them. A
connection keeps the order of its messages, as TCP does. It may stall for any time, or break. A network partition holds
back all messages between some processes until it ends.
"""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, Self
from urllib.parse import urlsplit

import aiohttp
from aiohttp import WSMessage, WSMsgType

from quorumcache.core.config import Configuration, NodeInfo
from quorumcache.net.statuses import NodeReport
from quorumcache.telemetry.node_status import NodeStatus
from quorumcache.wire.versions import EPOCH_HEADER, OWN_PROTOCOLS, PROTOCOLS_HEADER
from sim.base.clock import World
from sim.machines.process import Process, current

_CLOSED: Final = WSMessage(WSMsgType.CLOSED, None, None)
_SEGMENT_BYTES: Final = 8 << 10


class Stalls(NamedTuple):
    """How often a message stalls or breaks its connection, and for how long. A stall above `long_us` is an outage."""

    chance: float = 0
    duration_us: Callable[[random.Random], int] = lambda draw: 0
    long_us: float = 0


_NO_STALLS: Final = Stalls()


class Network:
    """All connections of a run."""

    def __init__(self, world: World, latency_us: int, stalls: Stalls = _NO_STALLS) -> None:
        self.world = world
        #: Address -> the process that listens there, and its function that takes a new connection.
        self.listeners: dict[str, tuple[Process, Callable[[Socket], object]]] = {}
        #: Address -> a function that returns the part of that node's status which is simulated.
        self.statuses: dict[str, Callable[[], NodeStatus]] = {}
        #: The address of a node -> a function that returns its epoch.
        self.epochs: dict[str, Callable[[], int]] = {}
        #: After this time, connections neither stall nor break.
        self.faulty_until_us = 0
        #: The end of the last partition or long stall.
        self.blocked_until_us = 0
        #: By the names of two processes: until when a connection between them was last stalled, blocked or broken.
        self.late_until_us: dict[frozenset[str], int] = {}
        #: Each partition: its end, and whether it separates the first of two named processes from the second.
        self._partitions: list[tuple[int, Callable[[str, str], bool]]] = []
        #: By the name of a process: the bytes that were sent to it, and its attempts to connect.
        self.received_bytes = Counter[str]()
        self.dial_counts = Counter[str]()
        #: By the name of a process: a function that is shown each message to it.
        self.taps: dict[str, Callable[[bytes], object]] = {}
        self._uplinks: dict[str, _SharedLink] = {}
        self._downlinks: dict[str, _SharedLink] = {}
        #: The mean time of a message.
        self.latency_us = latency_us
        self._stalls = stalls
        self._random = world.random("network")

    async def survey(self, configuration: Configuration, *, timeout_s: float) -> list[NodeReport]:
        """Stand in for the product's `survey`, which needs HTTP. Each node that runs and can be reached answers."""
        await asyncio.sleep(2 * self.latency_us / 1e6)

        def report_of(node: NodeInfo) -> NodeReport:
            process, _ = self.listeners.get(node.address, (None, None))
            if process is None or process.is_stopped or self._blocked_us(current(), process):
                return NodeReport(node, None, f"no answer within {timeout_s:g} s", is_late=True)
            return NodeReport(node, self.statuses[node.address]())

        return list(map(report_of, configuration.nodes))

    def limit_bandwidth(self, name: str, mbit: int) -> None:
        """Let all connections of the processes called `name` share this bandwidth, in each direction."""
        self._uplinks[name] = _SharedLink(self.world, mbit)
        self._downlinks[name] = _SharedLink(self.world, mbit)

    def partition(self, duration_us: int, separates: Callable[[str, str], bool]) -> None:
        """Block both directions between two processes if `separates` holds for their names in any order."""
        self._partitions.append((end_us := self.world.now_us + duration_us, separates))
        self.blocked_until_us = max(self.blocked_until_us, end_us)

    def _blocked_us(self, first: Process, second: Process) -> int:
        """Return how much longer the two processes are separated."""
        now_us = self.world.now_us
        names = (first.name, second.name)
        if now_us >= self.blocked_until_us:
            return 0
        return max([0, *(end_us - now_us for end_us, cuts in self._partitions if cuts(*names) or cuts(*names[::-1]))])

    def carry(self, socket: Socket, message: WSMessage, way_us: int = 0) -> None:
        """Send a message to the other end of `socket`. It takes `way_us` longer than usual."""
        receiver = socket.peer.process.name
        self.received_bytes[receiver] += len(message.data or b"")
        if receiver in self.taps and isinstance(message.data, bytes):
            self.taps[receiver](message.data)
        if link := self._uplinks.get(socket.process.name) or self._downlinks.get(receiver):
            link.add(socket, len(message.data or b""), partial(self._travel, socket, message, way_us))
        else:
            self._travel(socket, message, way_us)

    def _travel(self, socket: Socket, message: WSMessage, way_us: int) -> None:
        if socket.has_lost_message and message is not _CLOSED:
            return  # It has waited for a slow link. TCP delivers nothing after a gap.
        stalls = self._stalls
        draw = self._random
        fixed_us = way_us + socket.process.spent_us + socket.process.distance_us + socket.peer.process.distance_us
        delay_us = usual_us = fixed_us + round(self.latency_us * (0.5 + draw.expovariate(2)))
        if self.world.now_us < self.faulty_until_us and draw.random() < stalls.chance:
            if draw.random() < 0.2:
                socket.has_lost_message = True
                socket.cut()
                return
            delay_us += (stall_us := stalls.duration_us(draw))
            if stall_us > stalls.long_us:
                self.blocked_until_us = max(self.blocked_until_us, self.world.now_us + stall_us)
        delay_us += self._blocked_us(socket.process, socket.peer.process)
        socket.arrival_us = max(socket.arrival_us, self.world.now_us + delay_us)
        if delay_us > usual_us or message is _CLOSED:
            self._note_late(socket.process, socket.peer.process, socket.arrival_us)
        self.world.at(socket.arrival_us, socket.peer.process.wake, socket.peer.deliver, message)

    def _note_late(self, first: Process, second: Process, until_us: int) -> None:
        pair = frozenset((first.name, second.name))
        self.late_until_us[pair] = max(self.late_until_us.get(pair, 0), until_us)

    async def ws_connect(self, url: str, **_options: Any) -> Socket:
        """Open a connection from the running process, as `aiohttp.ClientSession.ws_connect` does."""
        self.dial_counts[current().name] += 1
        await asyncio.sleep(2 * (self.latency_us + current().distance_us) / 1e6)
        address = urlsplit(url).netloc
        while address in self.listeners and (wait_us := self._blocked_us(current(), self.listeners[address][0])):
            self._note_late(current(), self.listeners[address][0], self.world.now_us + wait_us)
            await asyncio.sleep(wait_us / 1e6)
        process, accept = self.listeners.get(address, (None, None))
        if process is None or accept is None or process.is_dead:
            if process is not None:
                self._note_late(current(), process, self.world.now_us)
            raise aiohttp.ClientOSError("Connection refused")
        near = Socket(self, current())
        far = Socket(self, process)
        near.peer, far.peer = far, near
        if address in self.epochs:
            near.handshake_headers[EPOCH_HEADER] = str(self.epochs[address]())
        process.call_soon(accept, far)
        return near

    # --- the rest of `aiohttp.ClientSession` that the product uses ---

    async def close(self) -> None:
        """Do nothing."""

    def detach(self) -> None:
        """Do nothing."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        """Do nothing."""


class _SharedLink:
    """One direction of a slow link. Its connections take turns with a segment each, much as TCP shares a link."""

    def __init__(self, world: World, mbit: int) -> None:
        self._world = world
        self._mbit = mbit
        #: By sender, in the order of their turns: the size of each waiting segment, and what its arrival causes.
        self._queues: dict[Socket, deque[tuple[int, Callable[[], None]]]] = {}

    def add(self, socket: Socket, size_bytes: int, on_passed: Callable[[], None]) -> None:
        """Queue a message from `socket`."""
        was_idle = not self._queues
        count, rest_bytes = divmod(size_bytes, _SEGMENT_BYTES)
        queue = self._queues.setdefault(socket, deque())
        queue += [(_SEGMENT_BYTES, socket.peer.note_part)] * count
        queue.append((rest_bytes, on_passed))
        if was_idle:
            self._begin_turn()

    def _begin_turn(self) -> None:
        socket, queue = next(iter(self._queues.items()))
        size_bytes, on_passed = queue.popleft()
        self._world.at(self._world.now_us + 8 * size_bytes // self._mbit, self._end_turn, socket, on_passed)

    def _end_turn(self, socket: Socket, on_passed: Callable[[], None]) -> None:
        on_passed()
        queue = self._queues.pop(socket)
        if queue and not socket.peer.is_closed:
            self._queues[socket] = queue
        if self._queues:
            self._begin_turn()


class Socket:
    """One end of a connection, with the methods of `NodeSocket` that `Link` uses."""

    peer: Socket

    def __init__(self, network: Network, process: Process) -> None:
        #: When the last message that this end has sent arrives.
        self.arrival_us = 0
        self.process = process
        self._network = network
        self.is_closed = False
        self.has_lost_message = False
        self._inbox: deque[WSMessage] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self.handshake_headers = {PROTOCOLS_HEADER: OWN_PROTOCOLS}
        self._on_bytes: Callable[[], None] = lambda: None
        process.on_death.append(self.cut)

    def listen(self, on_bytes: Callable[[], None]) -> None:
        """Call `on_bytes` for each message, and for parts of long ones."""
        self._on_bytes = on_bytes

    def deliver(self, message: WSMessage) -> None:
        """Take a message from the network."""
        if not self.is_closed:
            self.is_closed = message is _CLOSED
            self._inbox.append(message)
            if self._waiter is not None and not self._waiter.done():
                self._waiter.set_result(None)

    def note_part(self) -> None:
        """Tell this end's reader that a part of a long message has arrived."""
        if not self.is_closed:
            self.process.call_soon(self._on_bytes)

    def cut(self) -> None:
        """Close this end. The other end learns that after the messages that are on their way."""
        if not self.is_closed:
            self.deliver(_CLOSED)
            self._network.carry(self, _CLOSED)

    async def receive(self) -> WSMessage:
        """Return the next message."""
        while not self._inbox:
            if self.is_closed:
                return _CLOSED
            self._waiter = asyncio.Future(loop=self.process)
            await self._waiter
        self._on_bytes()
        return self._inbox.popleft()

    def send(self, kind: WSMsgType, data: bytes) -> None:
        """Send a message, unless the connection is closed."""
        if not self.is_closed:
            self._network.carry(self, WSMessage(kind, data, None))

    async def send_bytes(self, data: bytes) -> None:
        self.send(WSMsgType.BINARY, data)

    async def send_str(self, _text: str) -> None:
        """Drop a client's last testimony, because simulated nodes keep none."""

    async def ping(self) -> None:
        self.send(WSMsgType.PING, b"")

    async def pong(self, data: bytes) -> None:
        self.send(WSMsgType.PONG, data)

    async def close(self) -> None:
        self.cut()

    def exception(self) -> None:
        return None

    def get_extra_info(self, name: str) -> tuple[str, int] | None:
        return (self.peer.process.name, 1) if name == "peername" else None
