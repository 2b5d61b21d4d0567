"""Writes a run's operations as JSON lines, for other people's checkers.

docs/internals/histories.md describes the format: change both together.
"""

import hashlib
import json
from os import PathLike
from pathlib import Path
from typing import Any, Final

import msgspec

from quorumcache.core.model import slot_parts
from quorumcache.files.paths import expanded_path
from quorumcache.version import VERSION
from sim.base.record import MISS, OK, PENDING, UNKNOWN, Access, Op
from sim.protocol.results import Run
from sim.protocol.settings import BadSetting
from sim.protocol.world.exact_client import INCREMENT
from sim.study import foreign_histories
from sim.study.recipe import Recipe, command_for

FORMAT: Final = "quorumcache-history-1"
#: Values longer than this appear as their digest.
SHOWN_VALUE_BYTES_MAX: Final = 256
HISTORY_FORMS: Final = ("lines", "porcupine", "elle")


def save(found: Run, recipe: Recipe, path: str | PathLike[str], form: str = "lines") -> int:
    """Write the history to `path` in one of HISTORY_FORMS, and return the number of operations. Raises OSError."""
    if form not in HISTORY_FORMS:
        raise BadSetting(f"a history has no form {form!r:.80}; choose from {', '.join(HISTORY_FORMS)}")
    if form == "lines":
        rows = [line(found, op) for op in found.ops]
        rows += [_transaction(found, number, each) for number, each in enumerate(found.accesses, found.op_count)]
        rows.sort(key=lambda row: row["start"])
        first = head(found, recipe, str(path))
        lines = [json.dumps(row, ensure_ascii=False, separators=(",", ":")) + "\n" for row in (first, *rows)]
        text = "".join(lines)
        count = len(rows)
    else:
        write = foreign_histories.for_porcupine if form == "porcupine" else foreign_histories.for_elle
        text, count = write(found, recipe)
    expanded_path(path).write_text(text, encoding="utf-8", newline="\n")
    return count


def head(found: Run, recipe: Recipe, name: str) -> dict[str, Any]:
    """Return the first line, which describes the run."""
    return {
        "format": FORMAT,
        "quorumcache": VERSION,
        "seed": found.seed,
        "digest": found.digest,
        "nodes": found.config.nodes,
        "f": found.config.f,
        "byzantine_writers": found.plan.byzantine_writers,
        "operations": len(found.ops) + len(found.accesses),
        "forgotten": found.op_count - len(found.ops),
        "recipe": msgspec.to_builtins(recipe),
        "replay": command_for(Path(name).name, [recipe]),
    }


def line(found: Run, op: Op) -> dict[str, Any]:
    """Return the line of one operation. If `end` is None, it may take effect at any time after its start, or never."""
    namespace, key, field = slot_parts(op.slot)
    ended = op.end_us is not None and op.outcome not in (PENDING, UNKNOWN)
    row: dict[str, Any] = {
        "op": op.id,
        "process": op.client,
        "kind": op.kind,
        "namespace": namespace.decode(),
        "key": key.decode(),
        "field": field.decode(errors="backslashreplace"),
        **_value(op),
        "stamp": op.stamp.hex() or None,
        "start": (op.start_us - found.start_us) * 1000,
        "end": ((op.end_us or 0) - found.start_us) * 1000 if ended else None,
        "outcome": UNKNOWN if op.outcome == PENDING else op.outcome,
    }
    if op.type:
        row["type"] = op.type
        row["generation"] = op.generation.hex() or None
    if op.expires_at_us:
        row["expires"] = (op.expires_at_us - found.start_us) * 1000
    if op.overtaken:
        row["overtaken"] = True
    return row | _condition(op)


def _condition(op: Op) -> dict[str, Any]:
    """Return the fields of an operation on an exact key that compares before it changes."""
    word = op.known.get("word", "set")
    if word == "set":
        return {}
    if word == INCREMENT:
        return {"kind": word}
    row: dict[str, Any] = {}
    if word != "drop":
        expected = _text(op.known["expected"]) if word == "swap" else None
        row = {"kind": "cas", "expected": expected, "value": _text(op.known["value"])}
    if op.outcome == MISS or op.detail == "unchanged":
        row |= {"outcome": "mismatch", "found": _text(op.value) if op.outcome == OK else None}
    return row


def _transaction(found: Run, number: int, access: Access) -> dict[str, Any]:
    """Return the line of a transaction, or of another operation on the keys that transactions use."""
    name = foreign_histories.key_name
    row: dict[str, Any] = {
        "op": number,
        "process": None,
        "kind": "transaction",
        "reads": {name(slot): _text(value) for slot, value in access.reads.items()},
        "writes": {name(slot): _text(value) for slot, value in access.writes.items()},
        "start": (access.start_us - found.start_us) * 1000,
        "end": None if access.end_us is None else (access.end_us - found.start_us) * 1000,
        "outcome": UNKNOWN if access.end_us is None else OK,
    }
    expiries = {slot: found.expiries_us[value] for slot, value in access.writes.items() if value in found.expiries_us}
    if expiries:
        row["expires"] = {name(slot): (time_us - found.start_us) * 1000 for slot, time_us in expiries.items()}
    return row


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode(errors="backslashreplace")


def _value(op: Op) -> dict[str, str | None]:
    if op.kind == "delete" or (op.kind == "read" and op.outcome != "ok"):
        return {"value": None}
    if len(op.value) <= SHOWN_VALUE_BYTES_MAX:
        try:
            return {"value": op.value.decode()}
        except UnicodeDecodeError:
            pass  # Bytes that are not text appear as their digest.
    return {"digest": hashlib.blake2b(op.value, digest_size=32).hexdigest()}
