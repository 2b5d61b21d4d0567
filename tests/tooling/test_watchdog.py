"""A test that hangs ends its process, and the output says where it hangs."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio
from tests.support.watchdog import Watchdog

async def wait_for_ever():
    Watchdog(grace_s=4.0).guard("the planted test", 0.0)
    await asyncio.Event().wait()

asyncio.run(wait_for_ever())
"""


def test_a_hanging_process_ends_and_names_its_waiting_tasks(pytestconfig: pytest.Config) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=pytestconfig.rootpath,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 1
    assert "the planted test hangs" in done.stderr
    assert "in wait_for_ever" in done.stderr
