"""Runs the programs in tests/programs/ with the libraries that `make test-programs` installs."""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parent
INSTALLED = PROGRAMS.parents[1] / ".programs"
NEEDS_LIBRARIES = pytest.mark.skipif(not INSTALLED.exists(), reason="run `make test-programs`")
#: The libraries that need another file in requirements/ than common.txt.
ENVIRONMENTS = {"arq": "arq", **dict.fromkeys(("celery", "dramatiq", "flask_limiter"), "celery")}


@contextlib.contextmanager
def running(program: Path, directory: Path, port: int, *arguments: object) -> Iterator[subprocess.Popen[bytes]]:
    """Start a copy of `program` in `directory`, for the server on `port`. Kill all its processes at the end."""
    if not (directory / program.name).exists():
        shutil.copytree(program.parent, directory, dirs_exist_ok=True)
        (directory / "node_modules").symlink_to(INSTALLED / "node_modules")
    python = INSTALLED / ENVIRONMENTS.get(program.stem.partition("_")[2], "common") / "bin" / "python"
    url = f"redis://127.0.0.1:{port}/0"
    environment = {"PATH": os.environ["PATH"], "PROGRAM_URL": url, "REDIS_OM_URL": url}
    command = ["node" if program.suffix == ".js" else str(python), program.name, *map(str, arguments)]
    with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):  # The program and its workers have ended.
                os.killpg(process.pid, signal.SIGKILL)
