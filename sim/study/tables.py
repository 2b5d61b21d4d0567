"""Turns a run's lists into pandas DataFrames: operations, messages, faults, states and lies.

Times are microseconds of true time since the run began. pandas is imported only when a table is made.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from quorumcache.core.model import slot_parts
from quorumcache.testing.timeline import FAULTS_TABLE, OPS_TABLE, OPS_TYPES
from sim.call_costs import mean_costs
from sim.checkers.base import describe
from sim.results import Run
from sim.settings import BadSetting, without_numpy
from sim.study.percentiles import percentile
from sim.world.record import MESSAGE_KINDS, PENDING, Op

if TYPE_CHECKING:
    import pandas as pd

    from sim.tracing import Lie, Trace

#: Faults without a duration.
_INSTANT = ("clock_step", "client_crash", "revoke", "epoch", "cut", "mend", "hold", "release")
#: Faults that do not belong to a single process.
_WITHOUT_PROCESS = ("revoke", "epoch", "partition", "one_way", "cut", "mend", "hold", "release")


def pandas() -> Any:
    """Return the module pandas. Raises BadSetting if it is not installed."""
    try:
        import pandas as pd
    except ImportError:
        raise BadSetting("tables need pandas: pip install 'quorumcache[sim]'") from None
    return pd


def process_name(found: Run, process: int) -> str:
    """Return a process's name for tables: "node 0", "client 2", or "adversary 0" (a Byzantine writer)."""
    nodes, clients = found.config.nodes + found.plan.spares, found.config.clients
    if process < nodes:
        return f"node {process}"
    if process < nodes + clients or found.config.program is not None:
        return f"client {process - found.address_of(0)}"
    if process == nodes + clients + found.plan.byzantine_writers:
        return "administrator"
    return f"adversary {process - nodes - clients}"


def label_of(process: str) -> str:
    """Return the label in figures for a result of `process_name`. Nodes are "n0" and so on, as in timelines."""
    return re.sub(r"^node (?=\d+$)", "n", process)


def ops(found: Run) -> pd.DataFrame:
    """Return the operations. `end_us` and `latency_ms` are missing if the operation never ended."""
    pd = pandas()
    rows = []
    for op in found.ops:
        namespace, key, field = slot_parts(op.slot)
        start_us = op.start_us - found.start_us
        end_us = None if op.end_us is None else op.end_us - found.start_us
        rows.append(
            (
                op.id,
                op.client,
                op.lane,
                op.phase,
                op.kind,
                namespace.decode(),
                key.decode(errors="backslashreplace"),  # A Byzantine node may list any bytes.
                field.decode(errors="backslashreplace"),
                op.value.decode(errors="replace"),
                op.stamp.hex(),
                op.writer.hex(),
                start_us,
                end_us,
                None if end_us is None else (end_us - start_us) / 1000,
                op.outcome,
                op.overtaken,
                op.detail,
            )
        )
    return pd.DataFrame(rows, columns=list(OPS_TABLE)).astype(OPS_TYPES)


def messages(found: Run) -> pd.DataFrame:
    """Return the last messages (see `messages_max`). `arrived_us` is missing if the message got lost."""
    pd = pandas()
    names = [process_name(found, process) for process in sorted(found.graph.nodes)]
    table = pd.DataFrame(found.messages, columns=["sent_us", "arrived_us", "source", "target", "kind", "id"])
    lost = table["arrived_us"] == 0
    table["sent_us"] -= found.start_us
    table["arrived_us"] = (table["arrived_us"] - found.start_us).astype("Int64").mask(lost)
    for end in ("source", "target"):
        table[end] = pd.Categorical.from_codes(table[end], categories=names)
    table["kind"] = pd.Categorical.from_codes(table["kind"], categories=MESSAGE_KINDS)
    table["lost"] = lost
    return table


def faults(found: Run) -> pd.DataFrame:
    """Return the faults. `end_us` is a fault's planned end, or the start of healing if that came first."""
    pd = pandas()
    planned = {(found.start_us + offset, kind, target): lasts for offset, kind, target, lasts, _ in found.plan.faults}
    healed_us = (found.healed_us or found.end_us) - found.start_us
    rows = [span.row(healed_us) for span in found.spans]
    for time_us, kind, target, detail in found.faults:
        if kind == "stage":
            continue  # `spans` has these.
        start_us = time_us - found.start_us
        lasts_us = 0 if kind in _INSTANT else planned.get((time_us, kind, target), 0)
        whom = {"client_crash": f"client {target}"}
        rows.append(
            (
                start_us,
                max(start_us, min(start_us + lasts_us, healed_us)),
                kind,
                "" if kind in _WITHOUT_PROCESS else whom.get(kind, f"node {target}"),
                detail,
            )
        )
    return pd.DataFrame(sorted(rows, key=lambda row: row[0]), columns=list(FAULTS_TABLE))


def states(found: Run) -> pd.DataFrame:
    """Return the start and end of each state of each node ("active", "down", "recovering" and so on)."""
    pd = pandas()
    end_us = found.end_us - found.start_us
    rows = []
    for node in range(found.config.nodes + found.plan.spares):
        since_us, state = 0, "active"
        for time_us, changed, following in found.states:
            if changed == node:
                rows.append((node, state, since_us, time_us - found.start_us))
                since_us, state = time_us - found.start_us, following
        rows.append((node, state, since_us, end_us))
    return pd.DataFrame(rows, columns=["node", "state", "start_us", "end_us"])


def lies(found: Run, told: list[Lie]) -> pd.DataFrame:
    """Return the answers of Byzantine nodes that differ from honest ones."""
    pd = pandas()
    rows = [
        (
            lie.time_us - found.start_us,
            process_name(found, lie.node),
            process_name(found, lie.target),
            lie.lie,
            lie.asked,
            lie.id,
            lie.effect,
        )
        for lie in told
    ]
    return pd.DataFrame(rows, columns=["time_us", "node", "target", "lie", "asked", "id", "effect"])


def summary(found: Run) -> dict[str, Any]:
    """Return the run as one row: outcomes and latencies of operations during the faults, and further counts.

    docs/reference/simulator-columns.md defines the columns.
    """
    asked = [op for op in found.ops if op.phase == "faults" and not (op.outcome == PENDING and "crashed" in op.detail)]
    outcomes = {name: sum(op.outcome == name for op in asked) for name in ("ok", "miss", "failed", "unknown", PENDING)}
    row: dict[str, Any] = {"ops": len(asked), **outcomes}
    row["available"] = (row["ok"] + row["miss"]) / len(asked) if asked else float("nan")
    reads = [op for op in asked if op.kind == "read" and op.outcome in ("ok", "miss")]
    row["hit"] = sum(op.outcome == "ok" for op in reads) / len(reads) if reads else float("nan")
    for name, kinds in (("read", ("read",)), ("write", ("write", "delete"))):
        took_ms = sorted((op.end_us - op.start_us) / 1000 for op in asked if op.end_us is not None and op.kind in kinds)
        for percent in (50, 99):
            row[f"{name}_p{percent}_ms"] = percentile(took_ms, percent / 100)
        row |= {f"{name}_{cost}": mean for cost, mean in mean_costs([op for op in asked if op.kind in kinds]).items()}
    row["messages"] = found.message_count
    row["faults_done"] = found.fault_count
    row["violations"] = len(found.violations)
    row["violated"] = found.violations[0].checker if found.violations else ""
    if found.config.program is not None:
        named = found.value.items() if isinstance(found.value, dict) else ()
        values = {f"value_{name}": value for name, value in named} or {"value": found.value}
        row["error"] = found.error
        row |= {name: x for name, value in values.items() if isinstance(x := without_numpy(value), int | float | str)}
    if found.config.costs is not None:
        for kind in ("node", "client"):
            shares = (each["busy"] for each in _busy_rows(found) if each["process"].startswith(kind))
            row[f"{kind}_busy"] = max(shares, default=0.0)
    row["virtual_s"] = (found.end_us - found.start_us) / 1e6
    row["wall_s"] = found.wall_s
    row["digest"] = found.digest
    return row


def processes(found: Run) -> pd.DataFrame:
    """Return how busy each node and client was. Raises BadSetting if the run has no costs."""
    if found.config.costs is None:
        raise BadSetting('work takes no time in this run: give a program and costs, such as costs="reference"')
    return pandas().DataFrame(_busy_rows(found))


def _busy_rows(found: Run) -> list[dict[str, Any]]:
    assert found.config.costs is not None
    rows, lasted_s = [], max(1, found.end_us - found.start_us) / 1e6
    for process, name in found.graph.nodes(data="name"):
        counts = found.work.get(name, Counter())
        spent = {
            f"{cost.removesuffix('_us')}_s": counts[cost] * us / 1e6 for cost, us in vars(found.config.costs).items()
        }
        cpu_s = sum(spent.values()) - spent["sync_s"]
        rows.append(
            {"process": process_name(found, process), "busy": min(1.0, cpu_s / lasted_s), "cpu_s": cpu_s, **spent}
        )
    return rows


def outcome_of(found: Run, op: Op) -> str:
    """Return the outcome of `op` for a title. If a checker has found fault with `op`, name that checker instead."""
    broken = [violation.checker for violation in found.violations if violation.text.startswith(describe(op))]
    return f"violates {broken[0]}" if broken else op.outcome


def messages_of(found: Run, trace: Trace, operation: int) -> pd.DataFrame:
    """Return the messages that an operation's client exchanged about the slot while the operation was open."""
    op = found.op(operation)
    address = found.address_of(op.client)
    crashes = (at for at, kind, who, _ in found.faults if (kind, who) == ("client_crash", op.client))
    end_us = op.end_us or next((at for at in crashes if at >= op.start_us), found.end_us)

    def key_of(slot: bytes) -> object:
        """Leave out the field for a program, whose operations may use further slots of their keys."""
        return slot_parts(slot)[:2] if slot and found.config.program is not None else slot

    own = {number: slots for (sender, number), slots in trace.slots.items() if sender == address}
    asked = {number for number, slots in own.items() if key_of(op.slot) in map(key_of, slots)}
    # A request that is sent again keeps its id, so only the time tells which of its answers was a lie.
    told = {(lie.time_us, lie.node, lie.target, lie.id): lie for lie in trace.lies if lie.effect != "silent"}
    first = op.start_us
    rows = [row for row in trace.run.messages if row[5] in asked and first <= row[0] <= end_us and address in row[2:4]]
    table = messages(replace(found, messages=rows))
    of = [told.get((sent_us, source, target, number)) for sent_us, _, source, target, _, number in rows]
    table["lie"] = [lie.lie if lie else "" for lie in of]
    table["effect"] = [lie.effect if lie else "" for lie in of]
    return table
