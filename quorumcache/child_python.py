"""Builds the command with which a child process runs a module of this package."""

import sys
from pathlib import Path


def command_for(module: str) -> list[str]:
    """Return `python -m module`. The child imports from the working directory only if this package lies there.

    Otherwise a user's file would run in place of any module that has its name.
    """
    is_here = Path(__file__).resolve().parents[1] == Path.cwd()
    return [sys.executable, *([] if is_here else ["-P"]), "-m", module]
