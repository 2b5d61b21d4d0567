"""examples/consortium runs with the `quorumcache` on the PATH, and leaves no file behind."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.nightly
@pytest.mark.thorough
@pytest.mark.timeout(300)
def test_three_parties_vote_a_liar_out(tmp_path: Path) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    script = Path(__file__).parents[2] / "examples" / "consortium" / "run"
    output = subprocess.check_output([script], env=os.environ | {"PATH": path, "TMPDIR": str(tmp_path)}, text=True)
    assert "Erin reads: 42" in output
    assert not list(tmp_path.iterdir())
