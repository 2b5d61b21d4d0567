"""`make soak` and `make coverage` report what ran, what was covered, and each failure."""

import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.soak import page
from tests.soak.__main__ import Soak
from tests.soak.lines import ROOT
from tests.soak.runs import Outcome

COMMAND = [sys.executable, "-m", "tests.soak", "--seeds-only", "--jobs", "1", "--seed", "0"]


@pytest.mark.thorough
def test_the_page_has_failures_and_the_lines_at_the_milestone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(page, "MILESTONE_SEEDS", 1)
    soak = Soak(page.Page("from seed 0"), tmp_path / "page.txt")
    soak._add(Outcome("default seeds", "first", sent=Counter(Ping=1)))
    soak._add(Outcome("default seeds", "again", "freshness: stale", lines_run={"quorumcache/core/quorum.py": {1}}))
    assert capsys.readouterr().out == "FAILED: freshness: stale\n  replay: again\n"
    text = (tmp_path / "page.txt").read_text()
    assert "lines after 1 seeds: quorumcache/core/ 0.0 % (0 of" in text
    assert "lines after 2 seeds: quorumcache/core/ 0.0 % (1 of" in text
    assert "message types sent: 1 of" in text
    assert text.endswith("  replay: again\n2 runs: 1 failed\n")


@pytest.mark.nightly
@pytest.mark.thorough
def test_a_number_of_seeds_gives_the_lines_that_ran() -> None:
    done = subprocess.run([*COMMAND, "--seeds", "1", "--details"], cwd=ROOT, capture_output=True, text=True, check=True)
    share = re.search(r"lines after 1 seeds: quorumcache/core/ ([\d.]+) %", done.stdout)
    assert share is not None
    assert 30 < float(share[1]) < 90
    assert "quorumcache/core/config/spares.py" in done.stdout


@pytest.mark.thorough
def test_a_stopped_soak_writes_its_page(tmp_path: Path) -> None:
    path = tmp_path / "page.txt"
    with subprocess.Popen([*COMMAND, "--page", path], cwd=ROOT, stdout=subprocess.PIPE, text=True) as soak:
        assert soak.stdout is not None
        assert soak.stdout.readline().startswith("Soak from seed 0")
        soak.send_signal(signal.SIGTERM)
        assert "stopped before the end" in soak.stdout.read()
    assert soak.returncode == 130
    assert "stopped before the end" in path.read_text()
