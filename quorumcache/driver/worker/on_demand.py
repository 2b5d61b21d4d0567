"""The address of an agent that its workers start: `agent="auto"`.

A lock keeps workers from starting many agents at once, but nothing else depends on it. If two agents start, the later
one takes the socket's path, and the earlier one stops in order. So a hung agent is replaced like a dead one.
"""

import asyncio
import errno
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
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from quorumcache.core.client.outcome import UNAVAILABLE, Failed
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


class OnDemandAddress(AgentAddress):
    """Starts the agent with `settings` if none listens. `description` is the one that this agent would give."""

    def __init__(self, settings: AgentSettings, description: Description, key: SigningKey | None) -> None:
        self.key = key
        self._settings = settings
        self._description = description
        self._name = _name_of(settings)
        self._temporary = Path(os.environ.get("TMPDIR") or "/tmp").absolute()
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
        _check_private(self.path.parent)
        connection = super().open()
        if not _is_own_user(connection):  # Without the sticky bit, others can replace the directory after its check.
            connection.close()
            raise OSError(errno.EPERM, "another user listens there")
        return connection

    async def start_if_gone(self) -> None:
        if self._is_listening():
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
                # The nodes of the first configuration may have been replaced since.
                output = launch(self.path, replace(self._settings, cluster=self._description.cluster))
                if not self._is_listening():
                    raise OSError(output or "it has exited without a message")

    def _restart(self, done: Future[None]) -> None:
        try:
            self.start()
        except OSError as error:
            self._failure = f"it cannot start: {error}"
            self._failed_s = time.monotonic()
        else:
            self._failure = ""
        finally:
            done.set_result(None)

    def _is_listening(self) -> bool:
        try:
            with suppress(BlockingIOError):  # Its backlog is full.
                self.open().close()
            os.utime(self.path.parent)  # Use the file system's clock, because a program may fake its own.
            return self.path.parent.stat().st_mtime - self.path.stat().st_mtime < HUNG_S
        except FileNotFoundError, ConnectionRefusedError:
            return False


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
