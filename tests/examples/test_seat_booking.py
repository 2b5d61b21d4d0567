"""examples/seat-booking runs as its README says."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.nightly
@pytest.mark.thorough
def test_the_example_finds_the_bug_and_passes_the_mend(tmp_path: Path) -> None:
    run = Path(__file__).parents[2] / "examples/seat-booking/run"
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    said = subprocess.check_output([run], cwd=tmp_path, env=environment, text=True)
    assert "AssertionError: seat 12A was sold 2 times" in said
    assert said.endswith("book passes 30 seeds.\n")
