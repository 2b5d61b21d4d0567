"""Plays a timeline and a workload on real node processes, and records what clients and nodes saw."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Protocol

from quorumcache.client import Client
from quorumcache.core.client.outcome import UNKNOWN, Failed, Found, Missed, Outcome, Written
from quorumcache.core.model import SALT_BYTES, header_stamp, header_writer
from quorumcache.errors import Misuse, OutcomeUnknown, QuorumCacheError
from quorumcache.telemetry.node_status import NodeStatus
from quorumcache.testing.calls import Call
from quorumcache.testing.history import History, Verdict
from quorumcache.testing.timeline import FAULTS_TABLE, OPS_TABLE, OPS_TYPES, Event, Span, Spans, Timeline

if TYPE_CHECKING:
    import pandas as pd

ACCUSATIONS_TABLE: Final = ("time_us", "witness", "node", "lies", "accused")
#: How often each node is asked whom it accuses.
_ASK_EVERY_S: Final = 0.25
#: If this many calls are open, the timeline and further calls wait.
_OPEN_CALLS_MAX: Final = 10_000


class Nodes(Protocol):
    """The node processes of a `LocalCluster`."""

    async def begin_fault(self, kind: str, node: int, lie: str) -> None:
        """Let a node suffer a fault of a timeline."""

    async def end_faults(self, spans: Sequence[Span]) -> None:
        """End these faults."""

    async def status_if_running(self, node: int) -> NodeStatus | None:
        """Return the node's status, or None if its process has ended."""


@dataclass
class Played:
    """The result of `LocalCluster.play`. Times are microseconds since it began. The tables need pandas."""

    op_rows: list[dict[str, Any]]
    fault_rows: list[tuple[int, int, str, str, str]]
    accusation_rows: list[tuple[int, str, str, int, bool]]
    #: Says whether a client read a forged or stale value.
    verdict: Verdict

    @cached_property
    def ops(self) -> pd.DataFrame:
        """One row for each operation, as in a simulated run."""
        return _table(self.op_rows, OPS_TABLE).astype(OPS_TYPES)

    @cached_property
    def faults(self) -> pd.DataFrame:
        """One row for each fault of each node, as in a simulated run."""
        return _table(self.fault_rows, FAULTS_TABLE)

    @cached_property
    def accusations(self) -> pd.DataFrame:
        """One row each time that a `witness` has caught more `lies` of a `node`, or learns that it is `accused`."""
        return _table(self.accusation_rows, ACCUSATIONS_TABLE)

    def __repr__(self) -> str:
        found = "no forged or stale read" if self.verdict.is_clean else "; ".join(self.verdict.examples)
        return f"<played: {len(self.op_rows)} operations, {len(self.fault_rows)} faults, {found}>"


def _table(rows: Sequence[Any], columns: Sequence[str]) -> pd.DataFrame:
    try:
        import pandas as pd
    except ImportError:
        raise Misuse("tables need pandas: pip install 'quorumcache[sim]'") from None
    return pd.DataFrame(rows, columns=list(columns))


class Playback:
    """One performance of a timeline. All `clients` write to `namespace` with the public key `writer`."""

    def __init__(self, nodes: Nodes, count: int, clients: Sequence[Client], namespace: str, writer: bytes) -> None:
        self._nodes, self._count, self._clients = nodes, count, clients
        self._namespace, self._writer = namespace, writer
        self._spans = Spans()
        self._history = History()
        self._ops: list[dict[str, Any]] = []
        self._accusations: list[tuple[int, str, str, int, bool]] = []
        self._room = asyncio.Semaphore(_OPEN_CALLS_MAX)
        self._is_over = False
        self._began_s = time.perf_counter()

    async def play(self, timeline: Timeline, calls: Sequence[Call]) -> Played:
        """Play the timeline and the calls, heal all nodes, and wait until each call has ended."""
        try:
            async with asyncio.TaskGroup() as group:
                for node in range(self._count):
                    group.create_task(self._watch(node))
                end = Event(timeline.end_us, "heal", tuple(range(self._count)))
                await self._perform([*timeline.events, end, *calls], group)
                self._is_over = True
        except ExceptionGroup as faults:
            raise faults.exceptions[0] from None
        rows = [span.row(timeline.end_us) for span in self._spans.all]
        return Played(self._ops, rows, self._accusations, self._history.check())

    def _now_us(self) -> int:
        return round((time.perf_counter() - self._began_s) * 1e6)

    async def _perform(self, steps: Sequence[Event | Call], group: asyncio.TaskGroup) -> None:
        """Begin each step at its time. That time stands still during an event, such as the start of a process.

        So each fault lasts as long as planned, and meets the same calls as in the simulator.
        """
        late_us = 0
        for step in sorted(steps, key=_planned_us):
            await asyncio.sleep((_planned_us(step) + late_us - self._now_us()) / 1e6)
            if isinstance(step, Event):
                await self._happen(step)
                late_us = max(late_us, self._now_us() - step.at_us)
            else:
                await self._room.acquire()
                group.create_task(self._call(step)).add_done_callback(lambda _: self._room.release())

    async def _happen(self, event: Event) -> None:
        if event.verb == "heal":
            ended = self._spans.heal(self._now_us(), event.nodes)
            await self._nodes.end_faults(ended)
            for span in ended:
                if span.kind in ("kill", "wipe"):
                    span.end_us = self._now_us()  # A process takes a while to start.
            return
        for node in event.nodes:
            self._spans.begin(self._now_us(), event.verb, node, event.lie)
            await self._nodes.begin_fault(event.verb, node, event.lie)

    async def _watch(self, witness: int) -> None:
        """Record each change of the lies that a node has caught, and of the nodes that it knows as accused."""
        known: dict[str, tuple[int, bool]] = {}
        while not self._is_over:
            await asyncio.sleep(_ASK_EVERY_S)
            status = await self._nodes.status_if_running(witness)
            if status is None:
                continue
            for name in sorted({*status["lies_seen"], *status["accused"], *known}):
                now = (status["lies_seen"].get(name, 0), name in status["accused"])
                if now != known.get(name):
                    known[name] = now
                    self._accusations.append((self._now_us(), f"node {witness}", f"node {name[1:]}", *now))

    async def _call(self, call: Call) -> None:
        outcome = await self._operation("read" if call.kind == "fetch" else call.kind, call)
        if call.kind == "fetch" and isinstance(outcome, Missed):
            await self._operation("write", call)

    async def _operation(self, kind: str, call: Call) -> Outcome:
        assert call.client is not None
        client, key, number = self._clients[call.client], call.key, len(self._ops)
        value = f"{number} by {call.client}" if kind == "write" else ""
        row: dict[str, Any] = {"id": number, "client": call.client, "lane": 0, "phase": "faults", "kind": kind}
        row |= {"namespace": self._namespace, "key": key, "field": "", "value": value, "start_us": self._now_us()}
        row["writer"] = "" if kind == "read" else self._writer.hex()
        self._ops.append(row)
        began = self._history.announce(key, value.encode(), self._writer) if value else self._history.begin()
        outcome: Outcome
        try:
            if kind == "read":
                outcome = await client.read(key)
            elif kind == "write":
                outcome = await client.write(key, value.encode(), ttl=call.ttl_s or None)
            else:
                await client.delete(key)
                outcome = Written(b"")  # `delete` does not return its stamp.
        except QuorumCacheError as error:
            outcome = Failed(UNKNOWN if isinstance(error, OutcomeUnknown) else type(error).__name__, str(error))
        self._history.end(key, began, outcome)
        row["end_us"] = self._now_us()
        row |= {"latency_ms": (row["end_us"] - row["start_us"]) / 1000, **_columns_of(outcome)}
        return outcome


def _planned_us(step: Event | Call) -> int:
    return step.at_us if isinstance(step, Event) else round(step.at_s * 1e6)


def _columns_of(outcome: Outcome) -> dict[str, Any]:
    row: dict[str, Any] = {"outcome": "ok", "stamp": "", "overtaken": False, "detail": ""}
    if isinstance(outcome, Found):
        row["value"] = outcome.salted[SALT_BYTES:].decode(errors="replace")
        return row | {"stamp": header_stamp(outcome.header).hex(), "writer": header_writer(outcome.header).hex()}
    if isinstance(outcome, Written):
        return row | {"stamp": outcome.stamp.hex(), "overtaken": outcome.overtaken}
    if isinstance(outcome, Missed):
        return row | {"outcome": "miss", "detail": f"{outcome.vouchers} vouchers"}
    assert isinstance(outcome, Failed)
    ended = "unknown" if outcome.kind == UNKNOWN else "failed"
    return row | {"outcome": ended, "detail": f"{outcome.kind}: {outcome.detail}"}
