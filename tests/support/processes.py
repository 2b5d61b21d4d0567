"""Finds child processes, and waits for their end."""

import subprocess
import time
from pathlib import Path

WAIT_S_MAX = 30.0


def children_of(process: subprocess.Popen[str]) -> list[int]:
    """Return the ids of its child processes."""
    told = subprocess.run(["ps", "-o", "pid=", "--ppid", str(process.pid)], capture_output=True, text=True, check=False)
    return [int(word) for word in told.stdout.split()]


def wait_for_end(ids: list[int]) -> None:
    """Return when none of the processes is left."""
    end_s = time.monotonic() + WAIT_S_MAX
    while left := [each for each in ids if Path(f"/proc/{each}").exists()]:
        assert time.monotonic() < end_s, f"left behind: {left}"
        time.sleep(0.05)
