"""The job of the programs queue_*. Such a program adds a job for each argument. Without arguments, it is a worker."""

import os
import sys
from pathlib import Path

URL = os.environ["PROGRAM_URL"]
NAMES = sys.argv[1:]


def note(name):
    with Path("done").open("a") as file:
        file.write(f"{name}\n")
