"""The process of an agent that a worker has started with `driver/worker/launch.py`. It ends by itself.

Its argument is the socket's path, and its standard input has the settings. It closes its standard output when it
listens. It must not import `cli/`, because the packages of that extra may be missing.
"""

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from quorumcache.agent.agent import Agent
from quorumcache.agent.listening import accepting
from quorumcache.agent.settings import client_for
from quorumcache.client import Client
from quorumcache.driver.worker.launch import AgentSettings
from quorumcache.net.loop_errors import ignore_closed_connections
from quorumcache.net.serving.open_files import raise_open_files_limit
from quorumcache.node.garbage_collection import collect_seldom, freeze_existing_objects
from quorumcache.version import VERSION

#: The agent exits after so many looks without a connected worker, which take five minutes.
IDLE_LOOKS_MAX: Final = 300
LOOK_S: Final = 1.0
#: The size of the log, and of its one earlier part.
LOG_BYTES_MAX: Final = 1 << 20

_log: Final = logging.getLogger("quorumcache.agent")


class SocketFile:
    """A listening socket that has taken `path` from any earlier agent."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.listener = socket.socket(socket.AF_UNIX)
        draft = path.with_name(f"{os.getpid()}.new")
        draft.unlink(missing_ok=True)
        self.listener.bind(str(draft))
        self.listener.listen()
        self._status = draft.lstat()
        draft.replace(path)

    def is_reachable(self) -> bool:
        """Return whether the path still leads to this socket. Another agent or a cleaner of /tmp can change that."""
        try:
            return os.path.samestat(self.path.lstat(), self._status)
        except OSError:
            return False

    async def keep_touching(self) -> None:
        """Show workers that this agent does not hang, until this is cancelled."""
        while self.is_reachable():
            with suppress(OSError):
                os.utime(self.path)
            await asyncio.sleep(LOOK_S)

    def remove(self) -> None:
        """Remove the path, unless it is another agent's."""
        if self.is_reachable():
            self.path.unlink(missing_ok=True)


def main() -> None:
    """Become a daemon, and serve workers."""
    _detach()
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=AgentSettings)
    if settings.version != VERSION:
        sys.exit(f"this program runs quorumcache {settings.version}, but {VERSION} is installed: restart the program")
    client = client_for(settings)
    raise_open_files_limit()
    collect_seldom()
    freeze_existing_objects()
    path = Path(sys.argv[1])
    socket_file = SocketFile(path)
    with _logging_beside(path):
        _leave_worker()
        _log.info("process %d serves cluster %s", os.getpid(), client.configuration.cluster_id)
        uvloop.run(serve(client, socket_file))


async def serve(client: Client, socket_file: SocketFile) -> None:
    """Serve workers until SIGTERM, or until none needs this agent."""
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(ignore_closed_connections)
    end = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, end.set)
    agent = Agent(client, lambda _: None, outlasts_denial=True)
    touching = asyncio.create_task(socket_file.keep_touching())
    try:
        await agent.start()
        async with accepting(agent, socket_file.listener), asyncio.TaskGroup() as tasks:
            work = tasks.create_task(agent.run())
            await _until_needless(agent, socket_file, end)
            socket_file.remove()
            work.cancel()
    finally:
        touching.cancel()
        await client.close()


async def _until_needless(agent: Agent, socket_file: SocketFile, end: asyncio.Event) -> None:
    idle_count = 0
    while idle_count < IDLE_LOOKS_MAX and socket_file.is_reachable() and not end.is_set():
        with suppress(TimeoutError):
            await asyncio.wait_for(end.wait(), LOOK_S)
        idle_count = 0 if agent.has_workers else idle_count + 1


def _detach() -> None:
    """Give up what this process has inherited, such as a web server's listening socket, except the standard streams."""
    os.setsid()
    if os.fork():  # The worker must not have a child that outlives it, or that it would have to wait for.
        os._exit(0)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # One of them was the listing's own.
            if descriptor > 2 and os.get_inheritable(descriptor):
                os.close(descriptor)
    os.chdir("/")
    os.umask(0o077)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _leave_worker() -> None:
    """Close the pipes to the worker, which waits for that."""
    with open(os.devnull, "r+b") as nothing:
        for descriptor in range(3):
            os.dup2(nothing.fileno(), descriptor)


@contextmanager
def _logging_beside(socket_path: Path) -> Iterator[None]:
    """Log to a file while the block runs. The file stays after a crash, and if another agent has the socket."""
    path = socket_path.with_suffix(".log")
    handler = RotatingFileHandler(path, maxBytes=LOG_BYTES_MAX, backupCount=1, encoding="utf-8")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", handlers=[handler])
    try:
        yield
    except Exception:
        _log.exception("the agent has crashed")
        raise
    if not socket_path.exists():
        path.unlink(missing_ok=True)
        Path(f"{path}.1").unlink(missing_ok=True)


if __name__ == "__main__":
    main()
