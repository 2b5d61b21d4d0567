"""Starts the process of an agent on demand. `agent/on_demand.py` runs in that process."""

import errno
import os
import select
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from quorumcache.driver.runtime.process import for_threads

#: An agent has to listen after this time. It does not wait for the nodes before that.
START_S_MAX: Final = 20.0
_POLL_MS: Final = 20
_OUTPUT_BYTES_MAX: Final = 1024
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
    command = [_interpreter(), "-P", "-m", _MODULE, str(socket_path)]
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join(os.path.abspath(each) for each in sys.path)}
    with _pipe() as (its_input, to_agent), _pipe() as (from_agent, its_output):
        streams = (its_input, its_output, its_output)
        actions = [(os.POSIX_SPAWN_DUP2, each.fileno(), number) for number, each in enumerate(streams)]
        # Not `subprocess`: after gevent has patched that, it works only in the main thread.
        pid = for_threads(os, "posix_spawn")(command[0], command, variables, file_actions=actions)
        its_output.close()
        output = _exchange(to_agent, msgspec.json.encode(settings) + b"\n", from_agent)
    if output is None:
        for kill in (os.kill, os.killpg):  # It may have begun its own session.
            with suppress(ProcessLookupError):
                kill(pid, signal.SIGKILL)
    with suppress(ChildProcessError):  # Servers collect all their children.
        os.waitpid(pid, 0)  # The agent is that child's child.
    if output is None:
        return f"it did not listen within {START_S_MAX:g} s"
    return output.decode(errors="replace").strip().rpartition("\n")[2]


@contextmanager
def _pipe() -> Iterator[tuple[FileIO, FileIO]]:
    reading, writing = os.pipe()
    with FileIO(reading) as source, FileIO(writing, "w") as sink:
        yield source, sink


def _exchange(to_agent: FileIO, unsent: bytes, from_agent: FileIO) -> bytes | None:
    """Send `unsent`, and return the end of the agent's output. Return None after `START_S_MAX`."""
    os.set_blocking(to_agent.fileno(), False)
    poll = for_threads(select, "poll")()
    poll.register(from_agent, select.POLLIN)
    output = b""
    end_s = time.monotonic() + START_S_MAX
    while True:
        if unsent:
            unsent = unsent[to_agent.write(unsent) or 0 :]
        if poll.poll(_POLL_MS):
            if not (data := from_agent.read(_OUTPUT_BYTES_MAX)):
                return output
            output = (output + data)[-_OUTPUT_BYTES_MAX:]
        elif time.monotonic() > end_s:
            return None


def _interpreter() -> str:
    """Return the path of this environment's Python. Under uWSGI, `sys.executable` is the server."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for path in (Path(sys.executable or ""), Path(sys.prefix, "bin", name), Path(sys.base_prefix, "bin", name)):
        if path.name.lower().startswith("python") and os.access(path, os.X_OK):
            return str(path)
    raise OSError(errno.ENOENT, f"{name} is neither sys.executable nor in {Path(sys.prefix, 'bin')}")
