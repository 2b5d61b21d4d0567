"""Records the operations, messages and lies of a program's run, in the form that a run without a program has."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aiohttp import WSMessage

from quorumcache.core import messages as m
from quorumcache.core.client import outcome as o
from quorumcache.core.model import DELETE, SALT_BYTES, Malformed, header_stamp, header_writer
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.runtime.increments import Adder
from quorumcache.wire import codec
from quorumcache.wire.frame import Sealer
from sim.call_costs import Meter
from sim.mutants.base import Patches
from sim.product.user.simulation import Simulation
from sim.product.world.network import Socket
from sim.tracing import Lie, Sent, slots_of
from sim.world.record import FAILED, KIND_OF, MISS, OK, UNKNOWN, Op, Record

#: A table shows so many bytes of a value.
_VALUE_BYTES_MAX: Final = 200


class Recorder:
    """Listens to one run, and changes nothing in it. The run's `events_max` bounds its lists."""

    def __init__(self, record: Record, watch: Callable[[Sent], None] | None = None) -> None:
        self.record = record
        self.lies: list[Lie] = []
        #: The slots of each request of a client, by the client's address and the request's id.
        self.slots: dict[tuple[int, int], frozenset[bytes]] = {}
        self._watch, self._meter = watch, Meter()
        self._open: dict[object, Op] = {}
        #: By the id of each frame that has not been sent yet: the frame, the time of its making, and its payload.
        self._frames: dict[int, tuple[bytes, int, bytes]] = {}
        #: The rows of `Record.message`, and those of each frame that waits for a route.
        self._rows: list[list[int]] = []
        self._waiting: dict[int, tuple[bytes, list[list[int]]]] = {}
        self._unsent_lies: dict[tuple[int, int, int], tuple[Lie, m.Reply | None]] = {}

    def listen(self, simulation: Simulation, patches: Patches) -> None:
        """Record `simulation` until `patches` is undone."""
        self.simulation = simulation
        submit, collect, seal = Engine.submit, Engine.collect, Sealer.seal

        def note_request(engine: Engine, request: r.Request, *token: Any) -> None:
            if token and not isinstance(token[0], Adder):  # An adder only writes the sum of other requests.
                self._begin(engine, request, token[0])
            submit(engine, request, *token)

        def note_outcomes(engine: Engine) -> None:
            for token, outcome in engine._core.done:
                self._end(token, outcome)
            collect(engine)

        def note_frame(sealer: Sealer, payload: bytes) -> bytes:
            frame = seal(sealer, payload)
            self._frames[id(frame)] = frame, simulation.world.now_us, bytes(payload)
            return frame

        patches.set(Engine, "submit", note_request)
        patches.set(Engine, "collect", note_outcomes)
        patches.set(Sealer, "seal", note_frame)
        patches.set(simulation.network, "on_message", self._on_message)
        for name, liar in simulation.liars.items():
            patches.set(liar, "on_lie", partial(self._on_lie, name))

    def finish(self) -> None:
        """Put the messages into `record`. One that has never found a route counts as lost."""
        for row in self._rows:
            self.record.message(*row)

    def _begin(self, engine: Engine, request: r.Request, token: object) -> None:
        if (described := _described(request)) is not None:
            client = int(self.simulation.names[engine].removeprefix("client "))
            op = self._open[token] = Op(self.record.op_count, client, 0, *described, "faults")
            op.start_us = self.simulation.world.now_us
            self.record.add(op)

    def _end(self, token: Any, outcome: o.Outcome) -> None:
        if isinstance(token, Adder):
            has_field_ended = isinstance(outcome, o.Failed) and outcome.reason is o.Reason.FIELD_ENDED
            for _, caller in [] if has_field_ended and not token._is_retry else token._sent:
                self._end(caller, outcome)
        # The driver's request handlers wrap some tokens.
        op = self._open.pop(token, None) or self._open.pop(getattr(token, "_token", None), None)
        if op is None:
            return
        op.end_us, op.outcome = self.simulation.world.now_us, MISS if isinstance(outcome, o.Missed) else OK
        if isinstance(outcome, o.Failed):
            op.outcome, op.detail = (
                UNKNOWN if outcome.kind == o.UNKNOWN else FAILED,
                f"{outcome.kind}: {outcome.detail}",
            )
        elif isinstance(outcome, o.Found | o.Decided):
            op.value = bytes(outcome.salted[SALT_BYTES : SALT_BYTES + _VALUE_BYTES_MAX])
            op.stamp, op.writer = header_stamp(outcome.header), header_writer(outcome.header)
        elif isinstance(outcome, o.Written):
            op.stamp, op.overtaken = outcome.stamp, outcome.overtaken
        elif isinstance(outcome, o.Unchanged | o.Conflict):
            op.detail = type(outcome).__name__.lower()

    def _open_at(self, address: int) -> list[Op]:
        client = address - len(self.simulation.nodes) + 1
        return [op for op in self._open.values() if op.client == client] if client > 0 else []

    def _on_lie(self, name: str, request: m.Request, effect: str, honest: m.Reply | None) -> None:
        simulation = self.simulation
        liar, node = simulation.liars[name], simulation.address_of(name)
        lie = Lie(simulation.world.now_us, node, liar.source, liar.telling, type(request).__name__, request.id, effect)
        self.lies.append(lie)
        if effect != "silent":
            self._unsent_lies[node, liar.source, request.id] = lie, honest

    def _on_message(self, socket: Socket, message: WSMessage, arrival_us: int) -> None:
        if made := self._frames.pop(id(message.data), None):
            self._waiting[id(message.data)] = made[0], self._rows_of(socket, *made[1:])
        if arrival_us:
            for row in self._waiting.pop(id(message.data), (b"", []))[1]:
                row[1] = arrival_us

    def _rows_of(self, socket: Socket, sent_us: int, payload: bytes) -> list[list[int]]:
        network, rows = self.simulation.network, []
        source, target = map(self.simulation.address_of, network.ends_of(socket))
        messages: list[m.Request | m.Reply] = []
        with suppress(Malformed):  # A user's lie may send the impossible. The table of lies has it.
            messages += codec.decode_requests(payload) if socket in network.askers else codec.decode_replies(payload)
        for message in messages:
            rows.append([sent_us, 0, source, target, KIND_OF[type(message)], message.id])
            self._meter.note(source, target, message, partial(self._open_at, source))
            if isinstance(message, m.Request) and source >= len(self.simulation.nodes):
                self.slots[source, message.id] = frozenset(slots_of(message))
            lie = self._unsent_lies.pop((source, target, message.id), (None, None))
            if self._watch is not None:
                self._watch(Sent(sent_us, source, target, message, *lie))
        self._rows += rows
        return rows


def _described(request: r.Request) -> tuple[str, bytes, bytes] | None:
    """Return the kind, slot and value of an operation on keys. A transaction goes by its first key."""
    match request:
        case r.ReadEntry() | r.ReadSlot():
            return "read", request.slot, b""
        case r.ReadCopy():
            return "read", request.copy.slot, b""
        case r.ReadVersions() if request.slots:
            return "read", request.slots[0], b""
        case r.WriteSlot():
            return "delete" if request.kind == DELETE else "write", request.slot, request.value[:_VALUE_BYTES_MAX]
        case r.ChangeSlot():
            return ("write", request.slot, b"") if request.write is None else _described(request.write)
        case r.AddToCounter():
            return "write", request.base, b"%+d" % request.amount
        case r.CommitWrites() if request.writes:
            return "write", next(iter(request.writes)), b""
    return None
