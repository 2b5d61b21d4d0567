"""Turns a run into the steps of the page: messages, starts and ends of operations, faults and the violation."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, Literal

import msgspec

from sim.base.record import KIND_OF, MESSAGE_KINDS, MISS, OK, Op
from sim.protocol import tracing
from sim.protocol.results import Run
from sim.protocol.settings import BadSetting
from sim.study.engines import trace_of
from sim.study.stepper.contents import Contents, key_text, value_text
from sim.study.tables import faults, outcome_of, process_name

#: This many messages make a file of about 5 MB.
STEPPED_MESSAGES_MAX: Final = 20_000

Row = tuple[int, int, int, int, int, int]
Kind = Literal["fault", "request", "reply", "silence", "end", "begin", "violation"]


class Step(msgspec.Struct, omit_defaults=True):
    """One row of the page. Times are microseconds since the run began, and -1 is no process.

    A message's `time_us` is its arrival, or its sending if the network lost it. `label` is for the diagram, and `text`
    has the whole story. `ops` has the operations that the step belongs to.
    """

    time_us: int
    kind: Kind
    label: str
    text: str
    source: int = -1
    target: int = -1
    sent_us: int = -1
    lie: str = ""
    lost: bool = False
    ops: list[int] = []


class Story(msgspec.Struct):
    """The data of one page. `states` has rows of (time, node, state), and `operations` the name of each operation."""

    title: str
    facts: list[str]
    processes: list[str]
    liars: list[int]
    states: list[tuple[int, int, str]]
    operations: dict[int, str]
    steps: list[Step]


def story_of(found: Run, start_ms: float = 0, end_ms: float | None = None) -> Story:
    """Run the seed again, and return its steps from `start_ms` to `end_ms`. Of too many messages, the last are kept."""
    if not 0 <= start_ms <= (start_ms if end_ms is None else end_ms):
        raise BadSetting(f"start_ms = {start_ms} and end_ms = {end_ms} are not allowed; use 0 <= start_ms <= end_ms")
    lasted_ms = (found.end_us - found.start_us) / 1000
    first_us = found.start_us + round(1000 * min(start_ms, lasted_ms + 1))
    last_us = found.start_us + round(1000 * (lasted_ms if end_ms is None else min(end_ms, lasted_ms)))
    rows = [row for row in found.messages if row[0] >= first_us and max(row[:2]) <= last_us]
    if not rows:
        raise BadSetting(
            f"the run has no message in that time. It lasts {lasted_ms:.0f} ms, and has kept the last "
            f"{len(found.messages)} of its {found.message_count} messages (see messages_max)"
        )
    if len(rows) > STEPPED_MESSAGES_MAX or found.message_count > len(found.messages):
        rows = sorted(rows)[-STEPPED_MESSAGES_MAX:]
        first_us = rows[0][0]
    teller = _Teller(found, first_us, last_us)
    steps = [*teller.faults(), *teller.messages(rows), *teller.silences(), *teller.operations(), *teller.violations()]
    steps = [step for step in steps if first_us <= step.time_us + found.start_us <= last_us]
    # Within one microsecond, causes come first: an arrival ends an operation, and the next one sends a message.
    ranks = {"fault": 0, "request": 1, "reply": 1, "silence": 2, "end": 3, "begin": 4, "violation": 6}
    steps.sort(key=lambda step: (step.time_us, 5 if step.time_us == step.sent_us else ranks[step.kind]))
    verdict = "; ".join(f"{violation.checker} is violated" for violation in found.violations) or "no violation"
    if found.findings:
        verdict += f"; the verdict on its calls: {found.findings}"
    span = f"{(first_us - found.start_us) / 1000:,.1f} to {(last_us - found.start_us) / 1000:,.1f} ms"
    shown = {number for step in steps for number in step.ops}
    return Story(
        title=f"Seed {found.seed}: {verdict}",
        facts=[
            f"{len(teller.nodes)} nodes, {found.plan.topology}",
            f"{len(rows):,} of {found.message_count:,} messages, from {span} of virtual time",
            f"digest {found.digest}",
        ],
        processes=teller.names,
        liars=sorted(teller.trace.liars),
        states=[(time_us - found.start_us, node, state) for time_us, node, state in found.states],
        operations={op.id: _title(found, op) for op in teller.ops if op.id in shown},
        steps=steps,
    )


def _call(op: Op) -> str:
    return f"{op.kind} {key_text(op.slot)}" + (f" = {value_text(op.value)}" if op.kind == "write" else "")


def _title(found: Run, op: Op) -> str:
    return f"{op.id}: client {op.client}, {_call(op)}: {outcome_of(found, op)}"


def _result(op: Op) -> str:
    if op.outcome == OK and op.kind == "read":
        return f"{len(op.fields)} fields" if op.fields else value_text(op.value)
    return "no value" if op.outcome == MISS else op.outcome


class _Teller:
    """Repeats a run, and describes its events between two true times."""

    def __init__(self, found: Run, first_us: int, last_us: int) -> None:
        self._found = found
        self._span = range(first_us, last_us + 1)
        self._contents = Contents()
        #: By (time of sending, source, target, kind, id): the message's gist, the name of its lie, and the truth.
        self._said: dict[tuple[int, ...], tuple[str, str, str]] = {}
        self.trace = trace_of(found, self._watch)
        self.names = [process_name(found, process) for process in sorted(found.graph.nodes)]
        self.nodes = [name for name in self.names if name.startswith("n")]
        self.ops = [op for op in found.ops if op.start_us <= last_us and (op.end_us or last_us) >= first_us]
        self._ops_in: dict[tuple[int, bytes], list[Op]] = defaultdict(list)
        for op in self.ops:
            for slot in {op.slot, op.base or op.slot}:
                self._ops_in[self._address(op), slot].append(op)
        #: The operations that each request of a client serves, by (client's address, request id).
        self._served: dict[tuple[int, int], list[int]] = {}

    def _address(self, op: Op) -> int:
        return self._found.address_of(op.client)

    def _watch(self, sent: tracing.Sent) -> None:
        message = sent.message
        lie = sent.lie
        honest = sent.honest
        self._contents.learn(message)
        if sent.time_us not in self._span:
            return
        gist = self._contents.of(message)
        truth = ""
        if lie is not None and lie.effect == "late":
            truth = "The answer is true, but the node held it back."
        elif honest is not None and type(honest) is type(message) and self._contents.of(honest) == gist:
            fields = (name for name in honest.__struct_fields__ if getattr(honest, name) != getattr(message, name))
            truth = f"It differs from the honest answer in: {', '.join(fields)}."
        elif honest is not None:
            truth = f"The honest answer was {type(honest).__name__} {self._contents.of(honest)}".rstrip() + "."
        key = (sent.time_us, sent.source, sent.target, KIND_OF[type(message)], message.id)
        self._said[key] = (gist, lie.lie if lie else "", truth)

    def messages(self, rows: list[Row]) -> Iterator[Step]:
        """Yield a step for each message. A message that reaches a node that is down counts as lost."""
        start_us = self._found.start_us
        states: dict[int, list[tuple[int, str]]] = defaultdict(list)
        for time_us, node, state in reversed(self._found.states):
            states[node].append((time_us, state))
        for sent_us, arrived_us, source, target, kind, number in sorted(rows):
            gist, lie, truth = self._said[sent_us, source, target, kind, number]
            name = MESSAGE_KINDS[kind]
            is_reply = name.endswith("Reply") or name in ("Pong", "Reject")
            is_down = next((state for time_us, state in states[target] if time_us <= arrived_us), "") == "down"
            label = f"{name} {gist}".rstrip()
            sender = self.names[source] if source < len(self.nodes) else self.names[source].capitalize()
            text = f"{sender} sends {label} to {self.names[target]}."
            if lie:
                text += f" This is the lie “{lie}”. {truth}"
            if not arrived_us:
                text += " The network loses the message."
            elif is_down:
                text += f" The message is lost, because {self.names[target]} is down."
            else:
                text += f" The message arrives after {(arrived_us - sent_us) / 1000:.3f} ms."
            yield Step(
                (arrived_us or sent_us) - start_us,
                "reply" if is_reply else "request",
                label,
                text,
                source,
                target,
                sent_us - start_us,
                lie,
                lost=not arrived_us or is_down,
                ops=self._served.get((target, number), []) if is_reply else self._serves(source, number, sent_us),
            )

    def _serves(self, client: int, request: int, sent_us: int) -> list[int]:
        if (client, request) not in self._served:
            ops = (op for slot in self.trace.slots.get((client, request), ()) for op in self._ops_in[client, slot])
            open_ones = {op.id for op in ops if op.start_us <= sent_us <= (op.end_us or sent_us)}
            self._served[client, request] = sorted(open_ones)
        return self._served[client, request]

    def silences(self) -> Iterator[Step]:
        """Yield a step for each request that a Byzantine node ignored. Call `messages` first."""
        for lie in self.trace.lies:
            if lie.effect == "silent":
                ignores = f"ignores {lie.asked} from {self.names[lie.target]}"
                text = f"n{lie.node} {ignores}. This is the lie “{lie.lie}”."
                ops = self._served.get((lie.target, lie.id), [])
                yield Step(lie.time_us - self._found.start_us, "silence", ignores, text, lie.node, lie=lie.lie, ops=ops)

    def operations(self) -> Iterator[Step]:
        """Yield the start and the end of each operation."""
        start_us = self._found.start_us
        for op in self.ops:
            who = f"Client {op.client}"
            call = _call(op)
            address = self._address(op)
            text = f"{who} begins operation {op.id}: {call}."
            yield Step(op.start_us - start_us, "begin", call, text, address, ops=[op.id])
            if op.end_us is not None:
                text = f"{who} ends operation {op.id}, {call}, after {(op.end_us - op.start_us) / 1000:.3f} ms: "
                text += _result(op) + ("." if op.outcome in (OK, MISS) else f" ({op.detail[:300]}).")
                yield Step(op.end_us - start_us, "end", f"{op.kind} ends: {_result(op)}", text, address, ops=[op.id])

    def faults(self) -> Iterator[Step]:
        """Yield the start and end of each fault, each change of a node's state, and the end of all faults."""
        found = self._found
        for fault in faults(found).itertuples():
            label = " ".join(filter(None, (fault.kind, str(fault.target), fault.detail)))
            yield Step(int(fault.start_us), "fault", label, f"Fault: {label}.")
            if fault.end_us > fault.start_us:
                label = " ".join(filter(None, (fault.kind, str(fault.target))))
                yield Step(int(fault.end_us), "fault", f"end of {label}", f"End of the fault: {label}.")
        for time_us, node, state in found.states:
            yield Step(time_us - found.start_us, "fault", f"n{node} is {state}", f"n{node} is {state}.")
        if found.healed_us and found.faults:
            text = "All faults of the network and of correct nodes end."
            yield Step(found.healed_us - found.start_us, "fault", "faults end", text)

    def violations(self) -> Iterator[Step]:
        """Yield each violation."""
        for violation in self._found.violations:
            label = f"{violation.checker} is violated"
            text = f"The checker “{violation.checker}” finds a violation: {violation.text[:2000]}"
            yield Step(violation.time_us - self._found.start_us, "violation", label, text)
