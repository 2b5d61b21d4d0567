"""The simulator and the notebooks work in a user's directory, and a directory has only one `up`."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from quorumcache.cli.app import run
from quorumcache.cli.kept_ports import claim_directory
from tests.support.user_program import ENVIRONMENT


def test_lab_copies_missing_notebooks_and_keeps_changed_ones(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["lab", str(tmp_path / "lessons"), "--no-start"]
    assert run(command) == 0
    changed, deleted, *others = sorted(tmp_path.glob("lessons/*.ipynb"))
    cells = [cell for path in others for cell in json.loads(path.read_bytes())["cells"]]
    texts = "".join(line for cell in cells if cell["cell_type"] == "markdown" for line in cell["source"])
    links = set(re.findall(r"\]\(([^)#]+)", texts))
    assert any(link.endswith(".md") for link in links)
    assert [link for link in links if not (tmp_path / "lessons" / link).exists()] == []
    changed.write_text("mine")
    deleted.unlink()
    assert run(command) == 0
    assert (changed.read_text(), deleted.exists()) == ("mine", True)
    assert capsys.readouterr().err.count("differs") == 1
    assert run(["lab", str(changed), "--no-start"]) == 2


def test_the_simulator_runs_beside_a_module_of_its_name(tmp_path: Path) -> None:
    (tmp_path / "sim.py").write_text("raise SystemExit(9)")
    command = [sys.executable, "-m", "quorumcache.cli", "sim", "scenarios"]
    assert "regions" in subprocess.check_output(command, cwd=tmp_path, env=ENVIRONMENT, text=True)


def test_a_second_up_starts_nothing_and_keeps_the_ports(tmp_path: Path) -> None:
    assert run(["init", str(tmp_path)]) == 0
    with claim_directory(tmp_path):
        command = [sys.executable, "-m", "quorumcache.cli", "up", "-d", tmp_path]
        ended = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, check=False, timeout=60)
    assert (ended.returncode, ended.stdout) == (2, "")
    assert "already runs" in ended.stderr
    assert not (tmp_path / "ports.json").exists()
