"""The address of an agent that its workers start: `agent="auto"`.

A lock keeps workers from starting many agents at once, but nothing else depends on it. If two agents start, the later
one takes the socket's path, and the earlier one stops in order. So a hung agent is replaced like a dead one.

If no agent can start, the process connects to the nodes itself. A new client then is a direct one, and a running worker
uses agent/in_worker.py.
"""

import asyncio
import errno
import logging
import math
import os
import socket
import stat
import struct
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import lru_cache
from hashlib import blake2b
from importlib import import_module
from pathlib import Path
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from quorumcache.core.client.outcome import UNAVAILABLE, Failed
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.worker.address import AgentAddress
from quorumcache.driver.worker.launch import START_S_MAX, AgentSettings, launch
from quorumcache.driver.worker.messages import Description
from quorumcache.files.disk import lock, unlock
from quorumcache.wire.keys import SigningKey

#: After a failed start, a client starts no further agent for this long.
RETRY_S: Final = 5.0
#: An agent touches its socket each second. It counts as hung if it has not done that for this long.
HUNG_S: Final = 5.0
_POLL_S: Final = 0.02
#: The process, user and group at the other end of a socket, on Linux.
_CREDENTIALS: Final = struct.Struct("iII")
#: A worker loads this only if it has to, because it needs all the network code.
_IN_WORKER_MODULE: Final = "quorumcache.agent.in_worker"

_log: Final = logging.getLogger("quorumcache.client")


class _AgentInWorker(Protocol):
    @property
    def is_running(self) -> bool: ...
    def open(self) -> socket.socket: ...


class OnDemandAddress(AgentAddress):
    """Starts the agent with `settings` if none listens. `description` is the one that this agent would give."""

    def __init__(self, settings: AgentSettings, description: Description, key: SigningKey | None) -> None:
        self.key = key
        self._settings = settings
        self._description = description
        self._name = _name_of(settings)
        self._temporary = Path(os.environ.get("TMPDIR") or "/tmp").absolute()
        self._in_worker: _AgentInWorker | None = None
        #: Held during a restart, so that the connections of one client share their agent in the worker. By process.
        self._restarting: dict[int, threading.Lock] = {}
        self._failure = ""
        self._failed_s = -math.inf

    @property
    def path(self) -> Path:  # type: ignore[override]
        """The socket. It depends on the present user, because a server may change that after it made its client."""
        return self._temporary / f"quorumcache-{os.geteuid()}" / f"{self._name}.sock"

    def description(self) -> Description:
        return self._description

    def follow(self, description: Description) -> None:
        self._description = description

    def open(self) -> socket.socket:
        if (in_worker := self._running_in_worker()) is not None:
            return in_worker.open()
        _check_private(self.path.parent)
        connection = super().open()
        if not _is_own_user(connection):  # Without the sticky bit, others can replace the directory after its check.
            connection.close()
            raise OSError(errno.EPERM, "another user listens there")
        return connection

    async def start_if_gone(self) -> None:
        with suppress(OSError):  # The start meets that error too.
            if self._running_in_worker() or self._is_listening():
                return
        if time.monotonic() >= self._failed_s + RETRY_S:
            done: Future[None] = Future()
            done.set_running_or_notify_cancel()  # A caller that leaves does not stop the start.
            # Not the loop's executor: that takes no work while the program exits, and would delay the exit.
            threading.Thread(target=self._restart, args=[done], name="quorumcache agent starter", daemon=True).start()
            await asyncio.wrap_future(done)
        if self._failure:
            raise OSError(self._failure)

    def unreachable(self, error: OSError) -> Failed:
        why = error.strerror or str(error) or "no answer"
        text = f"nothing was sent: the agent at {self.path} is out of reach ({why})"
        return Failed(UNAVAILABLE, f"{text}: try again, and read the log beside that socket", True)

    def start(self) -> None:
        """Return when an agent listens. Raises OSError if none can start."""
        directory = self.path.parent
        with suppress(FileExistsError):
            directory.mkdir(0o700)
        if self._is_listening():
            return
        with _start_lock(directory):
            if not self._is_listening():
                output = launch(self.path, self._present_settings())
                if not self._is_listening():
                    raise OSError(output or "it has exited without a message")

    def _present_settings(self) -> AgentSettings:
        """The nodes of the first configuration may have been replaced since."""
        return replace(self._settings, cluster=self._description.cluster)

    def _running_in_worker(self) -> _AgentInWorker | None:
        in_worker = self._in_worker
        return in_worker if in_worker is not None and in_worker.is_running else None

    def _restart(self, done: Future[None]) -> None:
        try:
            with self._restarting.setdefault(this_process(), threading.Lock()):
                self._failure = ""
                try:
                    if not self._running_in_worker():
                        self.start()
                except OSError as error:
                    self._connect_directly(error)
        finally:
            done.set_result(None)

    def _connect_directly(self, cause: OSError) -> None:
        try:
            self._in_worker = import_module(_IN_WORKER_MODULE).AgentInWorker(self._present_settings())
        except Exception as error:  # noqa: BLE001 - after an upgrade, the code on the disk may not fit the loaded code
            self._failure = f"it cannot start: {cause}, and this process cannot connect directly: {error!r}"
            self._failed_s = time.monotonic()
        else:
            note_direct(reason_of(cause))

    def _is_listening(self) -> bool:
        try:
            with suppress(BlockingIOError):  # Its backlog is full.
                self.open().close()
            os.utime(self.path.parent)  # Use the file system's clock, because a program may fake its own.
            return self.path.parent.stat().st_mtime - self.path.stat().st_mtime < HUNG_S
        except FileNotFoundError, ConnectionRefusedError:
            return False


def reason_of(error: OSError) -> str:
    """Return why an agent cannot start."""
    return error.strerror if error.strerror and not error.filename else str(error)


@lru_cache(maxsize=64)
def note_direct(reason: str) -> None:
    """Log each `reason` once."""
    _log.warning("this process connects to the nodes directly, because no agent can start: %s", reason)


def _name_of(settings: AgentSettings) -> str:
    """Return a name that only workers with the same settings, secrets and installation of this library share."""
    installation = os.fsencode(os.path.realpath(__file__))
    identity = msgspec.json.encode([replace(settings, cluster_file=None), installation])
    return blake2b(identity, digest_size=12).hexdigest()


def _check_private(directory: Path) -> None:
    status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        why = f"{directory} is no private directory of this user: remove it, or set TMPDIR to another place"
        raise OSError(errno.EPERM, why)


def _is_own_user(connection: socket.socket) -> bool:
    if sys.platform != "linux":
        return True
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(credentials)[1] == os.geteuid())


@contextmanager
def _start_lock(directory: Path) -> Iterator[None]:
    """Hold the lock of `directory`. Go on without it after `START_S_MAX`, because its holder may be paused."""
    descriptor = os.open(directory, os.O_RDONLY)
    end_s = time.monotonic() + START_S_MAX
    try:
        while time.monotonic() < end_s:
            with suppress(BlockingIOError):
                lock(descriptor)
                break
            time.sleep(_POLL_S)
        try:
            yield
        finally:
            unlock(descriptor)
    finally:
        os.close(descriptor)
