"""The type of a node's status has the fields that nodes send, and mypy finds a misspelt one."""

import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest

from quorumcache import dashboard
from quorumcache.net.statuses import number_of, record_of, survey, table_of
from quorumcache.storage.interface import EmptyStart
from quorumcache.telemetry.node_status import RecordField, StatusField
from quorumcache.testing import LocalCluster

MISTAKES = (
    'status["entires"] = 1',
    'status = {"entires": 1}',
    'status["entires"]',
    'status.get("entires")',
    'number_of(status, "entires")',
    'number_of(report.status or {}, "entires")',
    'table_of(status, "pears")',
    'record_of(status, "session")',
    'number_of(record_of(status, "sessions"), "opne")',
    'record_of(table_of(status, "peers"), "n1").get("reachible")',
)


async def test_the_type_has_the_fields_that_a_node_sends() -> None:
    async with LocalCluster(tls=False, namespaces=(), storage="sqlite", byzantine={3: "honest"}) as cluster:
        reports = await survey(cluster.signed.configuration, timeout_s=10)
    assert {field for report in reports for field in report.status} == set(get_args(StatusField.__value__))
    assert set(EmptyStart.__struct_fields__) <= set(get_args(RecordField.__value__))


def test_the_dashboard_reads_only_fields_of_the_type() -> None:
    """Mypy does not see the template."""
    fields = set(re.findall(r"\bnumbers\.(\w+)", Path(dashboard.__file__).with_name("page.html").read_text()))
    assert fields
    assert fields <= set(get_args(StatusField.__value__))


@pytest.mark.parametrize("status", [{}, {"peers": None}, {"peers": "1"}, {"peers": [1]}, {"peers": 1e30}])
def test_a_missing_or_malformed_field_reads_as_empty(status) -> None:
    assert (number_of(status, "peers"), table_of(status, "peers"), record_of(status, "peers")) == (0, {}, {})


@pytest.mark.slow
def test_mypy_finds_a_misspelt_field(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    head = [
        "from quorumcache.net.statuses import NodeReport, number_of, record_of, table_of",
        "from quorumcache.telemetry.node_status import NodeStatus",
        "def use(status: NodeStatus, report: NodeReport) -> None:",
    ]
    (file := tmp_path / "use.py").write_text("\n".join([*head, *(f"    {line}" for line in MISTAKES)]))
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", tmp_path / "cache", file]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False).stdout
    lines = {int(number) for number in re.findall(r"use\.py:(\d+): error", output)}
    assert lines == {len(head) + 1 + index for index in range(len(MISTAKES))}, output
