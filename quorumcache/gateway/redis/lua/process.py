"""Starts the Lua worker, exchanges messages with it, and kills it when a script's time is over.

The gateway's thread waits while a script runs, because the script's commands belong to one atomic step.
"""

import operator
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from quorumcache.gateway import lua_worker
from quorumcache.gateway.lua_worker import messages
from quorumcache.gateway.lua_worker.messages import Command, Compile, Done, Failed, Reply, Run, ScriptFrames, Stop

#: The pause between two looks at the time, while a script runs.
_CHECK_S: Final = 0.02
#: How long a worker may take to start, and how long it may be silent beyond a script's time, as after SIGSTOP.
PATIENCE_S = 10.0
#: How long a worker that has closed its socket may take to end. The error then has its exit code.
_EXIT_S_MAX: Final = 0.2
#: The only variables that the worker inherits. Python may need them to start.
_ENVIRONMENT: Final = ("DYLD_LIBRARY_PATH", "LD_LIBRARY_PATH", "PYTHONHOME", "SYSTEMROOT")
_PROGRAM: Final = f"import sys; sys.path[:] = sys.argv[1:]; from {lua_worker.__name__}.main import main; main()"


class WorkerLost(Exception):
    """The worker has ended or has to be killed. `str` returns the reason, for the script's error reply."""


class OutOfTime(WorkerLost):
    """The script has used its time."""


class LuaProcess:
    """One worker. It is a new program, not a fork, so it has nothing of the gateway's memory. Raises OSError."""

    def __init__(self) -> None:
        paths = [str(Path(lua_worker.__file__).parents[3]), *map(os.path.abspath, sys.path)]
        self._link, theirs = socket.socketpair()
        with theirs:
            try:
                self._process = subprocess.Popen(
                    [sys.executable, "-S", "-P", "-c", _PROGRAM, *paths],
                    stdin=subprocess.PIPE,  # The worker ends when this pipe closes.
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    bufsize=0,
                    env={name: os.environ[name] for name in _ENVIRONMENT if name in os.environ},
                    cwd=os.sep,
                    pass_fds=() if sys.platform == "win32" else (theirs.fileno(),),
                    process_group=None if sys.platform == "win32" else 0,  # Ctrl-C is for the gateway.
                )
            except OSError:
                self._link.close()
                raise
            assert self._process.stdin is not None
            name = str(theirs.fileno())
            if sys.platform == "win32":
                name = theirs.share(self.pid).hex()
            self._process.stdin.write(f"{name}\n".encode())
        self._link.settimeout(_CHECK_S)
        self._frames = ScriptFrames(self._read, messages.MESSAGE_BYTES_MAX)
        #: If this is set, the wait for the worker ends. A signal handler may set it.
        self.interruption = ""
        #: Called regularly during a run, while the event loop stands still.
        self.meanwhile: Callable[[], None] = lambda: None
        #: False until the worker is ready, and during a run. Only an idle worker can take a script.
        self.is_idle = False
        self._seconds = self._silent_s = self._check_at_s = 0.0
        self._began_s = 0.0, 0.0

    @property
    def pid(self) -> int:
        """The worker's process id."""
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        """Whether the worker has not ended."""
        return self._process.poll() is None

    def allow(self, seconds: float) -> None:
        """Start to count the time of a script. Raises WorkerLost."""
        self.is_idle = False
        self._seconds = seconds
        self._silent_s = 0.0
        self._began_s = self._used_s()
        self._check_at_s = time.monotonic() + _CHECK_S

    def send(self, message: Compile | Run | Reply | Stop) -> None:
        """Send a message. Raises WorkerLost."""
        data = memoryview(messages.framed(message))
        while data:
            try:
                data = data[self._link.send(data) :]
            except TimeoutError:
                self._silent_s += _CHECK_S
                self.check()
            except OSError:
                raise self._ended() from None

    def receive(self) -> Command | Done | Failed:
        """Return the worker's next message. Raises WorkerLost."""
        try:
            report: Command | Done | Failed = messages.decode_report(self._frames.take())
        except EOFError, OSError:
            raise self._ended() from None
        except (ValueError, TypeError, RecursionError, msgspec.DecodeError) as problem:
            raise WorkerLost(f"the Lua worker sent an invalid message ({problem})") from None
        return report

    def check(self) -> None:
        """Raise WorkerLost if the script has to end."""
        if time.monotonic() < self._check_at_s:
            return
        if self.interruption:
            raise WorkerLost(self.interruption)
        if max(map(operator.sub, self._used_s(), self._began_s, strict=False)) > self._seconds:
            raise OutOfTime(f"the script ran for more than {self._seconds * 1000:.0f} ms")
        if self._silent_s > self._seconds + PATIENCE_S:
            raise OutOfTime(f"the Lua worker did not answer for {self._silent_s:.0f} s")
        self.meanwhile()
        self._check_at_s = time.monotonic() + _CHECK_S

    def kill(self) -> None:
        """End the worker, and close its files."""
        self._process.kill()
        self._process.wait()
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._link.close()

    def _read(self, size: int) -> bytes:
        while True:
            self.check()
            try:
                return self._link.recv(size)
            except TimeoutError:
                self._silent_s += _CHECK_S  # A clock would also count the time in which the gateway was paused.

    def _used_s(self) -> tuple[float, float]:
        """Return the processor times of this thread and of the worker. Outside Linux, the second is a clock."""
        if sys.platform != "linux":
            return time.thread_time(), time.monotonic()
        try:
            return time.thread_time(), time.clock_gettime(~self.pid << 3 | 2)  # As from clock_getcpuclockid(3).
        except OSError:
            raise self._ended() from None

    def _ended(self) -> WorkerLost:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_S_MAX)
        self.kill()
        code = self._process.returncode
        return WorkerLost(f"the Lua worker ended with {f'signal {-code}' if code < 0 else f'exit code {code}'}")
