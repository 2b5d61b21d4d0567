"""Writes a run's history for the checkers Porcupine and Elle.

Both forms have each operation as a small transaction: what it read, and what it wrote. They leave out what the
protocol does not promise, so that a correct run passes. docs/internals/histories.md describes them.
"""

import heapq
import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace

from quorumcache.core.model import TIME_US_MAX, slot_parts
from sim.base.record import FAILED, MISS, OK, Access, Op
from sim.protocol.checkers.serializability import until_loss
from sim.protocol.results import Run
from sim.protocol.settings import BadSetting
from sim.protocol.world.exact_client import EXACT
from sim.study.recipe import Recipe

#: For Porcupine, an operation with an unknown outcome returns after all others.
_NEVER_NS: Final = 1 << 62


def for_porcupine(found: Run, recipe: Recipe) -> tuple[str, int]:
    """Return JSON whose list `operations` fits Porcupine's type `Operation`, and the length of that list."""
    operations = [
        {
            "ClientId": process,
            "Input": {"writes": _named(access.writes)},
            "Call": _ns(found, access.start_us),
            "Output": {"reads": _named(access.reads), "unknown": access.end_us is None},
            "Return": _NEVER_NS if access.end_us is None else _ns(found, access.end_us),
        }
        for process, access in _with_processes(checkable(found))
    ]
    return f'{{"recipe":{recipe},"operations":[\n' + ",\n".join(map(json.dumps, operations)) + "\n]}\n", len(operations)


def for_elle(found: Run, recipe: Recipe) -> tuple[str, int]:
    """Return a Jepsen history of the workload rw-register as EDN, and the number of its operations.

    Elle needs a value of its own for each write, and takes nil for the initial state. So each delete writes a number
    that nobody reads, and misses of a key with deletes are left out.
    """
    accesses = checkable(found)
    deleted = {slot for access in accesses for slot, value in access.writes.items() if value is None}
    numbers: dict[object, int] = defaultdict(lambda: len(numbers) + 1)
    events = []
    for at, (process, access) in enumerate(_with_processes(accesses)):
        reads = [(slot, value) for slot, value in access.reads.items() if value is not None or slot not in deleted]
        writes = [f"[:w {_edn_key(slot)} {numbers[slot, value or at]}]" for slot, value in access.writes.items()]
        asked = [f"[:r {_edn_key(slot)} nil]" for slot, _ in reads] + writes
        seen = [f"[:r {_edn_key(slot)} {'nil' if value is None else numbers[slot, value]}]" for slot, value in reads]
        if not asked:
            continue
        # At the same time, starts come before ends. Such operations then count as concurrent.
        events.append((access.start_us, 0, ":invoke", process, asked))
        if access.end_us is None:
            events.append((found.end_us, 1, ":info", process, asked))
        else:
            events.append((access.end_us, 1, ":ok", process, seen + writes))
    lines = (
        f"{{:index {index}, :time {_ns(found, time_us)}, :type {kind}, :process {process}, :f :txn, "
        f":value [{' '.join(steps)}]}}\n"
        for index, (time_us, _, kind, process, steps) in enumerate(sorted(events))
    )
    return f"; {recipe}\n" + "".join(lines), len(events) // 2


def checkable(found: Run) -> list[Access]:
    """Return the operations on registers and exact keys, and the transactions, in the order of their starts."""
    if len(found.ops) < found.op_count:
        raise BadSetting("this run has dropped its first operations, which a checker needs: raise operations_kept")
    if found.plan.key_type == EXACT:
        raise BadSetting('this form of a history has no increments: choose the form "lines"')
    plain = [op for op in found.ops if not op.type and not op.primary]
    exact = [op for op in found.ops if op.type == EXACT]
    # A miss proves nothing if the value may have expired, or a Byzantine writer may have deleted it.
    unsure = {op.slot for op in exact if op.known.get("ttl_us") or found.evil_writers}
    unsure |= {slot for each in found.accesses for slot, value in each.writes.items() if value in found.expiries_us}
    strict = [
        replace(each, reads={k: v for k, v in each.reads.items() if v is not None or k not in unsure})
        for each in (*filter(None, map(_of_exact, exact)), *found.accesses)
    ]
    accesses = [*filter(None, map(_of_register, plain)), *until_loss(strict, found.exact_loss_us or TIME_US_MAX)]
    # A Byzantine writer's values may have been written at any time.
    evil = {(op.slot, op.value) for op in (*plain, *exact) if op.outcome == OK and op.writer in found.evil_writers}
    accesses += [Access({}, {slot: value}, found.start_us) for slot, value in sorted(evil)]
    return sorted(_without_unseen(accesses), key=lambda access: access.start_us)


def _of_register(op: Op) -> Access | None:
    if op.kind == "read":
        is_known = op.outcome == OK or (op.outcome == MISS and op.proven)
        return (
            Access({op.slot: op.value if op.outcome == OK else None}, {}, op.start_us, op.end_us) if is_known else None
        )
    if op.outcome == FAILED:
        return None
    value = op.value if op.kind == "write" else None
    return Access({}, {op.slot: value}, op.start_us, op.end_us if op.outcome == OK else None)


def _of_exact(op: Op) -> Access | None:
    if op.outcome == FAILED or (op.kind == "read" and op.outcome != OK):
        return None
    if op.kind == "read" or op.outcome == MISS or op.detail == "unchanged":
        return Access({op.slot: op.value if op.outcome == OK else None}, {}, op.start_us, op.end_us)
    reads = {"add": {op.slot: None}, "swap": {op.slot: op.known["expected"]}}.get(op.known["word"], {})
    value = op.known["value"] if op.kind == "write" else None
    return Access(reads, {op.slot: value}, op.start_us, op.end_us if op.outcome == OK else None)


def _without_unseen(accesses: list[Access]) -> Iterator[Access]:
    """Leave out operations with an unknown outcome whose writes nobody read. Each of them doubles a search."""
    read = Counter(pair for access in accesses for pair in access.reads.items())
    for access in accesses:
        is_seen = any(read[pair] for pair in access.writes.items())
        if is_seen or (access.end_us is not None and (access.reads or access.writes)):
            yield access


def _with_processes(accesses: list[Access]) -> Iterator[tuple[int, Access]]:
    """Number the operations so that those of one process never overlap. Both checkers assume that."""
    free: list[tuple[int, int]] = []  # A heap of (time, process).
    count = 0
    for access in accesses:
        if free and free[0][0] < access.start_us:
            process = heapq.heappop(free)[1]
        else:
            process = count
            count = count + 1
        if access.end_us is not None:
            heapq.heappush(free, (access.end_us, process))
        yield process, access


def _ns(found: Run, time_us: int) -> int:
    return (time_us - found.start_us) * 1000


def key_name(slot: bytes) -> str:
    """Return the namespace and the key of a slot, with a slash between them."""
    return b"/".join(slot_parts(slot)[:2]).decode(errors="backslashreplace")


def _edn_key(slot: bytes) -> str:
    return json.dumps(key_name(slot))


def _named(values: dict[bytes, bytes | None]) -> dict[str, Any]:
    return {key_name(slot): None if value is None else value.decode("latin-1") for slot, value in values.items()}
