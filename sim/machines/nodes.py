"""Runs a cache node inside a simulation, which has no real disk or socket for it.

The node's logic (`Lifecycle`) and its background tasks are the real ones. This module does the work of node/running.py
and net/serving/server.py around them: it accepts connections, passes requests on, and stores changes. `Machine` is
the state that survives a crash, and `NodeProgram` is one process on it. A lying node uses the behaviours of
`quorumcache.testing`.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from aiohttp import WSMsgType

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.config.formats import formats_in
from quorumcache.core.node.held_requests import HeldRequests
from quorumcache.core.node.lifecycle import Lifecycle
from quorumcache.core.node.lifecycle.membership import Moved
from quorumcache.core.node.node import Node
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.net.pings import Pings
from quorumcache.net.serving.answers import REPLIES_BYTES_GOAL
from quorumcache.node.job_tasks import JobTasks
from quorumcache.node.status import writer_uses
from quorumcache.storage.directory import RUNNING, Directory
from quorumcache.storage.progress import DatabaseProgress, why_behind
from quorumcache.testing.byzantine import Behaviour
from quorumcache.testing.late_frames import LateFrames
from quorumcache.wire import codec, handshake, keys
from sim.base.disk import Disk, StateOnDisk
from sim.base.key_record import SealMemory
from sim.base.self_check import SelfCheck
from sim.machines.environment import FastKey
from sim.machines.network import Network, Socket
from sim.machines.process import Process
from sim.machines.stops import step_of

#: Twice as long as in a real node, because most of a run is idle time.
_NODE_TICK_S: Final = 0.1
_CREDIT_BYTES: Final = 16 << 20
#: The default of `quorumcache node`, and the setting in deploy/.
DURABILITY: Final = "power"

_Session = tuple[Socket, handshake.Channel]


class Machine:
    """All of a node that outlasts its process. `founding` is the configuration of epoch 1."""

    def __init__(self, founding: Configuration, key: FastKey, limits: NodeLimits) -> None:
        self.founding = founding
        self.key = key
        self.limits = limits
        self.state = StateOnDisk(None)
        self.record = SealMemory(lambda before: None, lambda before, step: None)
        self.self_check = SelfCheck()
        self.is_unused = True
        self.was_wiped = False
        #: Whether a lack of room ever let the node forget exact entries without catching up.
        self.was_full = False
        #: Whether the node was ever told to lie.
        self.has_lied = False
        self._behaviour: Behaviour | None = None
        #: Lets a checker see each request that arrives.
        self.on_request: Callable[[m.Request], None] | None = None

    @property
    def behaviour(self) -> Behaviour | None:
        """The node's present lie, or None."""
        return self._behaviour

    @behaviour.setter
    def behaviour(self, behaviour: Behaviour | None) -> None:
        self._behaviour = behaviour
        self.has_lied |= behaviour is not None

    def wipe(self) -> None:
        """Lose the stored entries. The key and its record stay."""
        self.state.disk, self.was_wiped = None, True

    def copy_of_disk(self) -> tuple[Disk, DatabaseProgress]:
        """Return the stored state, for `roll_back` in the same epoch."""
        assert self.state.disk is not None
        return self.state.disk.copy(), self.state.progress

    def roll_back(self, copy: tuple[Disk, DatabaseProgress]) -> None:
        """Put back an earlier state of the disk. The node's real rule decides whether that counts."""
        self.state.disk, stored = copy
        if why_behind(stored, self.state.progress):
            self.wipe()

    def reboot(self, data_directory: Path) -> None:
        """Come back after a power cut. The node's real rule decides whether its stored state still counts."""
        with closing(Directory(data_directory, boot="before")) as directory:
            directory.mark(RUNNING, DURABILITY)
        with closing(Directory(data_directory, boot="after")) as directory:
            if directory.distrust():
                self.state.disk = None


class NodeProgram:
    """One life of a node, in `process`."""

    #: If it is not 0, requests are handled in pieces of so many items.
    piece_count = 0

    def __init__(
        self,
        machine: Machine,
        process: Process,
        network: Network,
        draw: random.Random,
        anti_entropy: Callable[..., AntiEntropy] = AntiEntropy,
    ) -> None:
        self.machine = machine
        self.process = process
        self._draw = draw
        self._held: HeldRequests[_Session] = HeldRequests()
        self._late_frames: dict[Socket, LateFrames] = {}
        key = machine.key
        now_us = self._clock_us()
        self.lifecycle = Lifecycle(
            machine.founding,
            key.public,
            self._signature,
            self._verify,
            record=machine.record,
            state=machine.state,
            random_bytes=draw.randbytes,
            now_us=now_us,
            is_unused=machine.is_unused,
            limits=machine.limits,
            make_anti_entropy=anti_entropy,
        )
        machine.is_unused = False
        self.lifecycle.load(now_us)
        self.lifecycle.start(now_us)
        if machine.state.disk is None:  # A real node creates its database at once too.
            machine.state.write(self.node, Journal())
        self._configuration = self.node.configuration
        self._channels: dict[Socket, handshake.Channel] = {}
        self._tasks = JobTasks(self.lifecycle, key, self._clock_us, self._store)
        address = self.node.configuration.nodes[self.node.index].address
        network.listeners[address] = process, lambda socket: process.create_task(self._serve(socket))
        network.statuses[address] = lambda: {"writer_uses": writer_uses(self.node)}
        network.epochs[address] = lambda: self.node.configuration.epoch
        process.call_soon(self._tick)

    @property
    def node(self) -> Node:
        """The node's state in its present epoch."""
        return self.lifecycle.membership.node

    @property
    def exact_entries(self) -> dict[bytes, bytes]:
        """The headers of all exact entries, by slot."""
        slots = self.node.slots
        return {slot: entry.header for slot, entry in slots.current.items() if slots.instances.of(slot)}

    @property
    def doubtful(self) -> set[bytes]:
        """The exact slots that the node cannot recover."""
        return set(self.node.slots.instances.doubtful)

    @property
    def split(self) -> set[bytes]:
        """The exact slots whose present entry more than f peers have refused, while clients still see it."""
        slots = self.node.slots
        refused = (slot for slot, digest in slots.instances.split.items() if slots.digest_at(slot) == digest)
        return {slot for slot in refused if not slots.instances.hidden_until_us(slot, self._clock_us())}

    @property
    def is_recovered(self) -> bool:
        """Whether the node has all its shards, and votes in all slots."""
        slots = self.node.slots
        return not (slots.instances.silent or self.doubtful or any(shard.recovering for shard in slots.shards))

    def has_lock(self, slot: bytes) -> bool:
        """Return whether the node has locked a header in an exact slot."""
        return self.node.slots.instances.get(slot).locked is not None

    def _signature(self, message: bytes) -> bytes:
        return self.machine.key.sign(message)

    def _verify(self, public: bytes, message: bytes, signature: bytes) -> bool:
        return keys.verify(public, message, signature)

    def _clock_us(self) -> int:
        return self.process.world.now_us + self.process.offset_us

    def _tick(self) -> None:
        self.process.call_later(_NODE_TICK_S, self._tick)
        self.lifecycle.tick(self._clock_us())
        self._tasks.update()
        self._tasks.check()
        self._store()
        self.lifecycle.tick_stored()
        if self._held:
            self._tell_of_changes()

    def _store(self) -> None:
        lifecycle = self.lifecycle
        node = lifecycle.membership.node
        if node.slots.instances.prefixes:
            self.machine.was_full |= node.slots.instances.is_short_of_room(self._clock_us())
            self.machine.was_full |= any(x.full_until_us or x.nearly_full_until_us for x in node.slots.memory.pools)
        if broken := self.machine.self_check.store(self.machine.state, node):
            raise AssertionError(broken)
        if lifecycle.events:
            events, lifecycle.events = lifecycle.events, []
            for event in events:
                if not isinstance(event, Moved):
                    raise event
            self._tasks.update()
            self._tell_of_epoch()
        if self._held and self._held.has_news(node):
            self.process.call_soon(self._tell_of_changes)

    def _tell_of_epoch(self) -> None:
        """Do as `NodeServer.moved` does."""
        before = self._configuration
        self._configuration = self.node.configuration
        if formats_in(before) != formats_in(self._configuration):
            for socket, channel in self._channels.items():
                if self._configuration.node_by_key(channel.client) is None:
                    self.process.call_soon(self._answer_late, socket, channel, m.Ping(m.NOTICE_ID, before.digest))

    def _answer_late(self, socket: Socket, channel: handshake.Channel, request: m.Request) -> None:
        if socket in self._late_frames and (reply := self._handle(request, channel.client)) is not None:
            frame = channel.sealer.seal(codec.join([codec.encode(reply)]))
            if not self._late_frames[socket].hold(frame):
                socket.send(WSMsgType.BINARY, frame)

    def _tell_of_changes(self) -> None:
        membership = self.lifecycle.membership
        for (socket, channel), request in self._held.due(
            membership.node if membership.is_serving else None, self._clock_us()
        ):
            self._answer_late(socket, channel, request)

    def _delay_s(self) -> float:
        return 0 if self.machine.behaviour is None else self.machine.behaviour.delay_s

    def _handle(self, request: m.Request, client: bytes) -> m.Reply | None:
        behaviour = self.machine.behaviour
        if behaviour is None or isinstance(request, m.Follow | m.SealEpoch):
            membership = self.lifecycle.membership
            reply = None
            if (
                self.piece_count
                and not self.lifecycle.is_stuck
                and (split := membership.cut(request, self.piece_count))
            ):
                while reply is None:
                    reply = membership.go_on(split, self._clock_us(), client)
            return reply or self.lifecycle.handle(request, self._clock_us(), client)
        return behaviour.answer(self.lifecycle.membership.node, request, self._clock_us(), client)

    async def _serve(self, socket: Socket) -> None:
        if (channel := await self._open(socket)) is None:
            socket.cut()
            return
        frames = self._late_frames[socket] = LateFrames(socket.send_bytes, self._delay_s)
        self._channels[socket] = channel
        while (message := await socket.receive()).type is not WSMsgType.CLOSED:
            if message.type is WSMsgType.PING:
                await socket.pong(message.data)
            elif parts := self._answer((socket, channel), codec.decode_requests(channel.opener.open(message.data))):
                await self._synced()
                for payload in _payloads(parts):
                    frame: bytes | None = channel.sealer.seal(payload)
                    if frame is not None and self.machine.behaviour is not None:
                        frame = await self.machine.behaviour.frame(frame)
                    if frame is not None:
                        await frames.send(frame)
        del self._channels[socket]
        self._late_frames.pop(socket).stop()
        self._held.forget((socket, channel), self._clock_us())

    async def _synced(self) -> None:
        """Wait until the disk has the last answers. This disk needs no time."""

    def _answer(self, session: _Session, requests: list[m.AnyRequest]) -> list[bytes]:
        """Handle the requests of one frame, sign, store, and return the encoded replies."""
        lifecycle = self.lifecycle
        client = session[1].client
        replies = []
        if self.machine.behaviour is None:
            lifecycle.ballots.gather()
        for request in requests:
            if self.machine.on_request is not None:
                self.machine.on_request(request)
            session[0].peer.process.took(step_of(type(request)))
            reply = self._handle(request, client)
            if reply is not None and not self._held.hold(session, client, request, reply, self.node, self._clock_us()):
                replies.append(reply)
        lifecycle.ballots.sign()
        self._store()
        return [codec.encode(reply) for reply in replies]

    async def _open(self, socket: Socket) -> handshake.Channel | None:
        if (opening := await Pings().next(socket)).type is not WSMsgType.BINARY:
            return None
        hello = handshake.read_hello(opening.data)
        membership = self.lifecycle.membership
        is_served = hello.configuration == membership.configuration.digest or membership.serves(hello.configuration)
        if not is_served or (hello.client and not membership.is_client(hello.client)):
            code = handshake.UNKNOWN_CLIENT if is_served else handshake.OTHER_CONFIGURATION
            await socket.send_bytes(handshake.refusal(code, "unknown key or configuration"))
            return None
        channel, welcome = handshake.welcome(
            opening.data,
            hello,
            self.machine.key.sign,
            self._draw.randbytes(32),
            clock_us=self._clock_us(),
            credit_bytes=_CREDIT_BYTES,
            compress=False,
        )
        await socket.send_bytes(welcome)
        if hello.client:
            if (proof := await Pings().next(socket)).type is not WSMsgType.BINARY:
                return None
            handshake.check_proof(proof.data, hello, channel)
        return channel


def _payloads(replies: list[bytes]) -> Iterator[bytes]:
    """Join encoded replies into payloads, which end at the same size as those of net/serving/answers.py."""
    start = size = 0
    for end, reply in enumerate(replies, 1):
        size += len(reply)
        if size > REPLIES_BYTES_GOAL or end == len(replies):
            yield codec.join(replies[start:end])
            start = end
            size = 0
