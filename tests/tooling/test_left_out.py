"""A run says what it left out, and CI does not accept a skipped comparison with Redis."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.user_program import ENVIRONMENT

TESTS = """
import pytest

@pytest.mark.skipif(True, reason="there is no redis-server to compare with")
def test_comparison(): ...

def test_other():
    pytest.skip("needs /proc")
"""


@pytest.mark.parametrize(
    ("option", "code", "says"),
    [
        ("-mnot slow", 0, "Left out: slow tests (make test-slow), 1 that need redis-server, 1 that cannot run"),
        ("--require-redis", 1, "1 skipped, 1 error"),
    ],
)
def test_a_missing_redis_server_is_reported(tmp_path: Path, option: str, code: int, says: str) -> None:
    (tmp_path / "test_some.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.left_out", option]
    environment = ENVIRONMENT | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == code
    assert says in ended.stdout
