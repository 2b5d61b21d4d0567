"""examples/django-site runs as its README says."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.nightly
@pytest.mark.thorough
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("script", "count"), [([], 4), (["workers"], 2)])
def test_the_example_keeps_logins_and_limits_through_faults(tmp_path: Path, script: list[str], count: int) -> None:
    run = Path(__file__).parents[2] / "examples/django-site/run"
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    said = subprocess.check_output([run, *script], cwd=tmp_path, env=environment, text=True)
    assert said.count("Ada is logged in, the guesser is locked out") == count
