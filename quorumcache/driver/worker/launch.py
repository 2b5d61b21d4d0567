"""Starts the process of an agent on demand. `agent/on_demand.py` runs in that process."""

import contextlib
import errno
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from quorumcache.driver.runtime.process import for_threads

#: An agent has to listen after this time. It does not wait for the nodes before that.
START_S_MAX: Final = 20.0
_MODULE: Final = "quorumcache.agent.on_demand"


class AgentSettings(Struct, frozen=True):
    """The options of an agent. It reads them from a pipe, as one line of JSON."""

    version: str
    #: The text of the cluster file, and its absolute path if it has one.
    cluster: str
    cluster_file: bytes | None
    seed: bytes | None
    data_keys: tuple[list[bytes], bytes | None] | None
    compress: bool
    verify: bool

    def __repr__(self) -> str:
        return "<an agent's settings>"  # Tracebacks show local variables, and these have secrets.


def launch(socket_path: Path, settings: AgentSettings) -> str:
    """Start an agent, and wait until it listens or gives up. Return its last line of output. Raises OSError."""
    search_path = os.pathsep.join(os.path.abspath(each) for each in sys.path)
    with for_threads(subprocess, "Popen")(
        [_interpreter(), "-P", "-m", _MODULE, str(socket_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        cwd="/",
        env={**os.environ, "PYTHONPATH": search_path},
        start_new_session=True,
    ) as child:
        try:
            output: bytes = child.communicate(msgspec.json.encode(settings) + b"\n", START_S_MAX)[0]
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            return f"it did not listen within {START_S_MAX:g} s"
    return output.decode(errors="replace").strip().rpartition("\n")[2][:300]


def _interpreter() -> str:
    """Return the path of this environment's Python. Under uWSGI, `sys.executable` is the server."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for path in (Path(sys.executable or ""), Path(sys.prefix, "bin", name), Path(sys.base_prefix, "bin", name)):
        if path.name.lower().startswith("python") and os.access(path, os.X_OK):
            return str(path)
    raise OSError(errno.ENOENT, f"{name} is neither sys.executable nor in {Path(sys.prefix, 'bin')}")
