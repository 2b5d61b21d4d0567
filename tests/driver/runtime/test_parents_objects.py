"""A child never finalizes the objects that it leaves to its parent."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, sys
from quorumcache.driver.runtime.process import leave_to_parent

class Copy:
    def __del__(self, write=os.write):
        write(2, b"closed")

def collect(event, arguments):
    if event == "import" and arguments[0] == "_ctypes":
        leave_to_parent(Copy())
        print("kept")

if child := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
sys.addaudithook(collect)
leave_to_parent(Copy())
"""


@pytest.mark.slow
def test_a_finalizer_can_leave_an_object_while_the_first_one_is_being_left() -> None:
    ended = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert "kept" in ended.stdout
