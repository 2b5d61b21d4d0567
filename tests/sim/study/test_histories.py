"""Histories have compare-and-set and transactions. Their forms for other checkers show a bug, and only a bug."""

import json
import re
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

import sim
from sim.base.record import Access
from sim.protocol.checkers.serializability import is_serializable

QUIET = sim.SimConfig(operations=40, liars=0, byzantine_writers=0, features=("transactions",))


@pytest.fixture(scope="module")
def run() -> sim.Study:
    return sim.run(QUIET, 1)


def passes(run: sim.Study, path: Path) -> bool:
    """Return whether the file for Porcupine has a valid order. Keys of transactions are judged together."""
    run.save_history(path, "porcupine")
    operations = json.loads(path.read_text())["operations"]
    parts = defaultdict(list)
    for op in operations:
        reads, writes = op["Output"]["reads"], op["Input"]["writes"]
        key = next(iter(reads | writes))
        end = None if op["Output"]["unknown"] else op["Return"]
        parts["account" in key or key].append(Access(reads, writes, op["Call"], end))
    return all(is_serializable(part, {}) for part in parts.values())


def test_the_lines_have_compare_and_set_and_transactions(run: sim.Study, tmp_path: Path) -> None:
    count = run.save_history(tmp_path / "h")
    head, *rows = map(json.loads, (tmp_path / "h").read_text().splitlines())
    assert head["operations"] == count == len(rows) == len({row["op"] for row in rows})
    assert head["replay"] == "python -m sim replay h"
    assert any(len(row["writes"]) > 1 for row in rows if row["kind"] == "transaction")
    swaps = [row for row in rows if row["kind"] == "cas"]
    assert {row["outcome"] for row in swaps} == {"ok", "mismatch"}
    assert all(row["found"] != row["expected"] for row in swaps if row["outcome"] == "mismatch")
    documented = set((Path(__file__).parents[3] / "docs" / "internals/histories.md").read_text().split("`"))
    assert {name for row in (head, *rows) for name in row} <= documented


def test_the_form_for_porcupine_passes_unless_a_rule_is_off(run: sim.Study, tmp_path: Path) -> None:
    assert passes(run, tmp_path / "good")
    forger: Any = {"liars": 1, "lies": ["forged"], "features": [], "mutant": "read-value-unchecked"}
    broken = (sim.run(QUIET, seed, **forger, checkers=[]) for seed in range(9))
    assert not all(passes(each, tmp_path / "bad") for each in broken)


def test_the_form_for_elle_has_unique_writes_and_one_open_operation_a_process(run: sim.Study, tmp_path: Path) -> None:
    count = run.save_history(tmp_path / "h", "elle")
    event = (
        r'\{:index (\d+), :time \d+, :type :(\w+), :process (\d+), :f :txn, :value \[((?:\[:[rw] ".+?" \w+\] ?)+)\]\}'
    )
    running, written, read = set(), [], set()
    for at, line in enumerate((tmp_path / "h").read_text().splitlines()[1:]):
        index, kind, process, steps = re.fullmatch(event, line).groups()
        assert int(index) == at
        assert (process in running) == (kind != "invoke")
        running ^= {process}
        written += re.findall(r':w (".+?" \d+)', steps) if kind == "invoke" else []
        read.update(re.findall(r':r ("[^"]+" \d+)', steps))
    assert at + 1 == 2 * count
    assert not running
    assert len(written) == len(set(written))
    assert set() < read <= set(written)
