"""Runs a user's program as a process of its own, beside the files of a cluster."""

import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster

ENVIRONMENT = os.environ | {"PYTHONPATH": str(Path(__file__).resolve().parents[2])}
PRELUDE = """
import asyncio, atexit, gc, json, os, signal, sys, threading, time
from quorumcache import *

def connect(kind=SyncClient, **options):
    return kind("cluster.toml", key="writer.key", **options)

def say(value):
    print(json.dumps(value), flush=True)
"""


def write_cluster_files(cluster: LocalCluster, directory: Path) -> None:
    """Write the files that `connect` of `PRELUDE` reads."""
    (directory / "cluster.toml").write_text(to_toml(cluster.signed), encoding="utf-8")
    write_key_file(directory / "writer.key", cluster.writers["default"], role="writer")


def run_program(directory: Path, text: str, *, gevent: bool | str = False) -> list[Any]:
    """Return the values that the program gave to `say`. Fail if it prints an error or a warning.

    `gevent` may be the arguments of `patch_all`.
    """
    patch = f"from gevent import monkey; monkey.patch_all({'' if gevent is True else gevent})\n" if gevent else ""
    (directory / "program.py").write_text(patch + PRELUDE + textwrap.dedent(text), encoding="utf-8")
    command = [sys.executable, "-W", "default::ResourceWarning", "-W", "ignore::DeprecationWarning", "program.py"]
    ended = subprocess.run(command, cwd=directory, env=ENVIRONMENT, capture_output=True, text=True, timeout=90)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stderr
    return [json.loads(line) for line in ended.stdout.splitlines()]
