"""examples/two-shops runs as its README says."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.thorough
def test_the_example_counts_every_sale(tmp_path: Path) -> None:
    run = Path(__file__).parents[2] / "examples/two-shops/run"
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    said = subprocess.check_output([run], cwd=tmp_path, env=environment, text=True)
    assert "Both shops agree" in said
    assert said.count("a revenue of 353") == said.count(". 99 bags are left") == 2
    assert "149 bags are left" in said
