"""An agent's socket, and the files beside it."""

import asyncio
import contextlib
import errno
import os
import socket
import stat
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from quorumcache.agent.agent import Agent
from quorumcache.client import Client
from quorumcache.driver.worker.address import AgentAddress
from quorumcache.driver.worker.messages import Description
from quorumcache.files.disk import lock

#: The longest path that a socket may have on all systems.
PATH_BYTES_MAX: Final = 103
_BACKLOG: Final = 1024


@contextlib.asynccontextmanager
async def serving(client: Client, path: str | os.PathLike[str], group: int | None = None) -> AsyncIterator[Agent]:
    """Serve workers at `path` while the block runs, which has to do `Agent.run`. Raises OSError.

    Only this user may connect, and the members of `group`.
    """
    address = AgentAddress(path)
    with _claimed(address):
        agent = Agent(client, partial(_describe, address.description_path, group))
        await agent.start()
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(address.path))
            try:
                _admit(address.path, group, 0o660)  # Nobody can connect before it listens.
                async with accepting(agent, listener):
                    yield agent
            finally:
                address.path.unlink(missing_ok=True)


@contextlib.asynccontextmanager
async def accepting(agent: Agent, listener: socket.socket) -> AsyncIterator[None]:
    """Accept workers while the block runs, and then stop `agent` in order."""
    server = await asyncio.get_running_loop().create_unix_server(agent.session, sock=listener, backlog=_BACKLOG)
    try:
        yield
    finally:
        server.close()
        await agent.stop()


@contextlib.contextmanager
def _claimed(address: AgentAddress) -> Iterator[None]:
    """Keep other agents away, and remove the socket of a dead one."""
    path = address.path
    if len(os.fsencode(path)) > PATH_BYTES_MAX:
        raise OSError(errno.ENAMETOOLONG, f"the path of a socket has at most {PATH_BYTES_MAX} bytes")
    if os.path.lexists(path) and not stat.S_ISSOCK(path.lstat().st_mode):
        raise OSError(errno.EEXIST, "it exists, and is no socket")
    lock_path = Path(f"{path}.lock")
    if address.description_path.exists() and not lock_path.exists() and not _is_description(address.description_path):
        raise OSError(errno.EEXIST, f"the agent would replace the file {address.description_path.name} beside it")
    path.parent.mkdir(0o755, parents=True, exist_ok=True)
    with open(lock_path, "ab", opener=_private) as file:
        try:
            lock(file.fileno())
        except BlockingIOError:
            raise OSError(errno.EADDRINUSE, "another agent runs there") from None
        with contextlib.suppress(ConnectionRefusedError, FileNotFoundError), address.open():
            raise OSError(errno.EADDRINUSE, "another program listens there")
        path.unlink(missing_ok=True)
        yield


def _is_description(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(12) == b'{"cluster":"'


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def _describe(path: Path, group: int | None, description: Description) -> None:
    draft = Path(f"{path}.new")
    draft.unlink(missing_ok=True)
    with open(draft, "xb", opener=_private) as file:
        file.write(msgspec.json.encode(description))
    _admit(draft, group, 0o640)
    draft.replace(path)


def _admit(path: Path, group: int | None, mode: int) -> None:
    if group is not None:
        try:
            os.chown(path, -1, group)
        except PermissionError:
            raise OSError(errno.EPERM, "this user is no member of the group") from None
    path.chmod(0o600 if group is None else mode)
