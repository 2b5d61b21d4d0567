"""Faults that aim at a running call. Most of a run is idle time, so faults at random times rarely meet one."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.testing.behaviours import Behaviour, Stale
from quorumcache.testing.false_replies import with_entries
from sim.machines.environment import FastKey
from sim.machines.nodes import Machine, NodeProgram
from sim.machines.process import Process
from sim.machines.stops import log_uniform, step_of
from sim.product.plan import OP_TIME_US
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage
from sim.protocol.adversary.catalogue import DRAWN_BEHAVIOURS
from sim.protocol.adversary.garbling import Garbler

_PLAIN_STEPS: Final = ("Read", "Prepare", "Commit", "Commit")
_EXACT_STEPS: Final = ("Read", "Vote", "Lock", "Lock", "Commit", "Commit")


def _altered(data: bytes) -> bytes:
    return data and data[:-1] + bytes([data[-1] ^ 1])


class _OtherValues(Behaviour):
    name = "other values under true headers and digests"

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.ReadReply):
            return replace(reply, values=[_altered(each) if at % 2 else each for at, each in enumerate(reply.values)])
        return with_entries(reply, lambda entry: replace(entry, salted=_altered(entry.salted)))


class _Garbling(Behaviour):
    name = "replies with one damaged part"

    def __init__(self, garbler: Garbler, sign: Callable[[bytes], bytes]) -> None:
        super().__init__(sign)
        self._garbler = garbler

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply:
        return self._garbler.garbled(reply)


class Frozen(Stale):
    """Also repeats its first answer to each listing, which may be an empty one."""

    def __init__(self, sign: Callable[[bytes], bytes]) -> None:
        super().__init__(sign)
        self._lists: dict[str, m.ScanReply] = {}

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if not isinstance(reply, m.ScanReply):
            return super().twist(node, request, reply)
        first = replace(reply, keys=[], digests=b"", stop=None) if len(self._lists) % 2 else reply
        first = self._lists.setdefault(repr(replace(request, id=0)), first)
        return replace(first, id=reply.id, clock_us=reply.clock_us)


class MissesWriter(Behaviour):
    """A correct node that misses the requests of `writer` in these `steps`, which are among REQUEST_STEPS."""

    def __init__(self, machine: Machine, writer: str, *steps: str) -> None:
        super().__init__(machine.key.sign)
        self._writer = FastKey(writer).public
        self._steps = steps

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        is_lost = step_of(type(request)) in self._steps and client == self._writer
        return None if is_lost else node.handle(request, now_us, client)


def cut_off(stage: Stage, process: Process, nodes: Sequence[NodeProgram], duration_us: int) -> None:
    """Hold back all messages between a process and some nodes."""
    names = [node.process.name for node in nodes]
    stage.report.event(f"a partition separates {process.name} from {names} for {duration_us} us", "partitions")
    stage.network.partition(duration_us, lambda one, other: one == process.name and other in names)


class Hazards:
    """Adds to the usual faults of `cluster`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stage = cluster.stage
        self._draw = draw = cluster.stage.world.random("hazards")
        cluster.lies = (*DRAWN_BEHAVIOURS, Frozen, *[_OtherValues] * 4, *[partial(_Garbling, Garbler(draw))] * 2)
        cluster.lie_s = (0.1, 1)

    def aim_at(self, process: Process, *, is_exact: bool) -> None:
        """Cause a fault when a node gets one of the next requests of `process`."""
        draw = self._draw
        fault = draw.choice((self._cut_off, self._cut_off, self._cut_off, self._restart_nodes, self._stage.kill))
        count = draw.randint(1, 12 if is_exact else 4)
        step = draw.choice(_EXACT_STEPS if is_exact else _PLAIN_STEPS)
        process.after(count, step, lambda: fault(process) if self._stage.is_faulty else None)

    def _cut_off(self, process: Process) -> None:
        """Let others overtake the call, or leave its outcome unknown to a client that lives on."""
        draw = self._draw
        short_us = self._stage.plan.latency_us * log_uniform(self._draw, 5, 100)
        duration_us = round(draw.choice((short_us, short_us, draw.uniform(1, 1.5) * OP_TIME_US)))
        count = self._cluster.count_of(quarters=draw.randint(1, 4))
        cut_off(self._stage, process, draw.sample(self._cluster.nodes, count), duration_us)

    def _restart_nodes(self, _process: Process) -> None:
        count = self._cluster.count_of(quarters=self._draw.randint(1, 4))
        for number in self._draw.sample(range(len(self._cluster.nodes)), count):
            self._stage.director.call_soon(self._cluster.restart, number)
