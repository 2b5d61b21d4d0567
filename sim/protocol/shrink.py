"""Makes a failing run smaller, and describes a run on at most a page.

The smaller run has fewer faults, operations, lies and features, but the same checker still rejects it (delta debugging:
Zeller & Hildebrandt, IEEE TSE 2002).
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from quorumcache.core.model import slot_parts
from sim.base.record import Op
from sim.protocol.checkers.base import ms_of
from sim.protocol.checkers.promises import promise_of
from sim.protocol.engine.plan import Plan
from sim.protocol.results import Run, run
from sim.protocol.settings import SimConfig
from sim.protocol.tracing import Trace

LINES_MAX = 60
SHRINK_TRIES_MAX = 150


def shrink(
    config: SimConfig,
    seed: int,
    failed: Run,
    *,
    runs_max: int = SHRINK_TRIES_MAX,
    on_try: Callable[[int], None] = lambda tries: None,
) -> Run:
    """Return the smallest run found that the same checker still rejects. Try at most `runs_max` runs.

    `on_try` is called with the number of tries so far.
    """
    checker = failed.violations[0].checker
    best = failed
    tries = 0

    def fails(plan: Plan) -> bool:
        nonlocal best, tries
        if tries >= runs_max:
            return False
        tries += 1
        on_try(tries)
        found = run(config, seed, plan=plan, checkers=failed.checkers)
        if found.violations and found.violations[0].checker == checker:
            best = found
            return True
        return False

    def reduce(name: str) -> None:
        _smaller(getattr(best.plan, name), lambda part: fails(msgspec.structs.replace(best.plan, **{name: part})))

    if best.plan.later:
        # A long run may also fail within its first operations.
        fails(msgspec.structs.replace(best.plan, later=0))
    plan = best.plan
    # First drop the steps that come after the failure, because this makes all further tries faster.
    steps = _until(plan, best)
    if len(steps) < len(plan.steps):
        fails(msgspec.structs.replace(plan, steps=steps))
    reduce("faults")
    reduce("steps")
    for name in ("writer_attacks", "lies"):
        for number in range(len(getattr(best.plan, name))):
            for item in getattr(best.plan, name)[number]:
                groups = list(getattr(best.plan, name))
                groups[number] = tuple(other for other in groups[number] if other != item)
                fails(msgspec.structs.replace(best.plan, **{name: tuple(groups)}))
    for feature in best.plan.features:
        if feature == "repair":
            continue  # Checkers rely on anti-entropy.
        if feature == "types":
            # Dropping "types" would not remove the operations on keys with fields from the plan. But it would double
            # the latency of the feature "far" (engine/layout.py), and these operations could run out of time.
            continue
        rest = tuple(other for other in best.plan.features if other != feature)
        fails(msgspec.structs.replace(best.plan, features=rest))
    reduce("steps")
    reduce("faults")
    return best


def _until(plan: Plan, failed: Run) -> tuple[Any, ...]:
    """Return the steps that had begun when the run failed.

    Return all steps if the run is a long one (`plan.later`), or if `failed.ops` has only its last operations.
    """
    if plan.later or len(failed.ops) < failed.op_count:
        return plan.steps
    begun: dict[tuple[int, int], int] = {}
    for op in failed.ops:
        if op.phase == "faults":
            place = (op.client, op.lane)
            begun[place] = begun.get(place, 0) + 1
    kept = []
    for step in plan.steps:
        left = begun.get((step[0], step[1]), 0)
        if left > 0:
            begun[step[0], step[1]] = left - len(step[3])
            kept.append(step)
    return tuple(kept)


def _smaller[T](items: Sequence[T], fails: Callable[[tuple[T, ...]], bool]) -> None:
    """Drop parts of `items` as long as the run still fails: halves first, then smaller and smaller parts."""
    size = max(1, len(items) // 2)
    while items:
        at = 0
        while at < len(items):
            part = tuple(items[:at]) + tuple(items[at + size :])
            if fails(part):
                items = part
            else:
                at += size
        if size == 1:
            break
        size //= 2


def transcript(found: Run, trace: Trace | None = None) -> str:
    """Describe a run on at most a page: faults, operations on the slot in question, and the violation.

    With `trace`, the lies that clients were told about this slot are included.
    """
    plan = found.plan
    lines = [
        f"seed {found.seed}: {found.config.nodes} nodes (f = {found.config.f}), {found.network}, "
        f"{plan.keys} keys, {plan.shards} shards, max_skew {plan.max_skew_us // 1000} ms, "
        f"op_time {plan.op_time_us // 1000} ms, grace {plan.grace_us // 1000} ms",
        f"features: {', '.join(plan.features) or 'none'}",
    ]
    for node, lies in zip(plan.byzantine, plan.lies, strict=True):
        played = "plays its part in the script, otherwise " if plan.script else ""
        lines.append(f"node {node} is Byzantine: {played}{', '.join(lies) or 'answers honestly'}")
    if plan.script:
        lines.append(f"script: {plan.script}")
    for number, schemes in enumerate(plan.writer_attacks):
        lines.append(f"Byzantine writer {number}: {', '.join(schemes) or 'does nothing'}")
    events: list[tuple[int, str]] = []
    violation = found.violations[0] if found.violations else None
    slots = {op.slot for op in found.ops if violation is not None and repr(op.slot[-8:]) in violation.text}
    for time_us, kind, target, detail in found.faults:
        events.append((time_us, f"{kind} of {target} {detail}".rstrip() if target >= 0 else f"{kind} {detail}"))
    for time_us, node, state in found.states:
        events.append((time_us, f"node {node} is {state}"))
    for op in found.ops:
        if not slots or op.slot in slots:
            events.append((op.start_us, f"  client {op.client} begins {op.kind} {op.id} of {_key(op)}"))
            if op.end_us is not None:
                events.append((op.end_us, f"  client {op.client} ends {op.kind} {op.id}: {_outcome(op)}"))
    clients = found.config.nodes + plan.spares
    for lie in trace.lies if trace is not None else ():
        about = trace.slots.get((lie.target, lie.id)) if trace is not None else None
        if about is not None and (not slots or slots & about):
            text = f"    node {lie.node} lies to client {lie.target - clients}: {lie.lie}, {lie.effect}"
            events.append((lie.time_us, text))
    events.sort(key=lambda event: event[0])
    room = LINES_MAX - len(lines) - 2
    if len(events) > room:
        lines.append(f"... {len(events) - room} earlier events are left out ...")
        events = events[-room:]
    lines += [f"{(time_us - found.start_us) / 1000:10.3f} ms  {text}" for time_us, text in events]
    if violation is not None:
        promise = promise_of(violation.checker)
        lines.append(f"{(violation.time_us - found.start_us) / 1000:10.3f} ms  {promise}: {violation.text}")
    return "\n".join(line[:400] for line in lines)


def _key(op: Op) -> str:
    return slot_parts(op.slot)[1].decode(errors="replace")


def _outcome(op: Op) -> str:
    if op.outcome == "ok":
        stamp_us = int.from_bytes(op.stamp[:8], "big")
        return f"{op.value!r}, stamp {ms_of(stamp_us)}" + (", overtaken" if op.overtaken else "")
    return f"{op.outcome} {op.detail}"[:160]
