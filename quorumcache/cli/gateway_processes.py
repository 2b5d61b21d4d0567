"""`quorumcache gateway --processes N`: a parent accepts the connections, and hands them to N workers in turn.

With SO_REUSEPORT the system would do that. But it works only for TCP, and would let an unrelated gateway share the
port without an error.
"""

import asyncio
import logging
import multiprocessing
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.process import BaseProcess
from pathlib import Path

import typer

from quorumcache.cli import exit_codes
from quorumcache.cli.event_loops import end_of_service, run_loop
from quorumcache.cli.service import on_hangup
from quorumcache.cli.service_manager import report_started
from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.gateway.redis.protocol.listening import port_of
from quorumcache.gateway.redis.settings import Worker
from quorumcache.net.serving.stopping import STOP_S_MAX

_LOG = logging.getLogger(__name__)
#: The only byte that a worker sends to its parent.
_STARTED = b"s"


def run_workers(
    sockets: list[socket.socket],
    count: int,
    serve: Callable[[Worker], None],
    watch_stdin: bool,
    stop_listening: Callable[[], None] = lambda: None,
) -> None:
    """Run `serve` in `count` processes, until a signal comes or one of them ends. Raises typer.Exit if one failed.

    The workers are forked, because keys from `fd:NUMBER` can be read only once. So no event loop may exist yet.
    `stop_listening` is called before the workers stop, so that the next gateway can have the address.
    """
    channels: list[socket.socket] = []
    processes: list[BaseProcess] = []
    with _scripts_directory() as scripts, ExitStack() as stack:
        stack.callback(_stop, channels, processes)
        stack.callback(stop_listening)
        for number in range(count):
            ours, theirs = socket.socketpair()
            channels.append(ours)
            with theirs:
                worker = Worker(number, count, theirs, port_of(sockets), Path(scripts))
                arguments = (serve, worker, [*sockets, *channels])
                forked = multiprocessing.get_context("fork").Process(target=_work, args=arguments)
                forked.start()
            processes.append(forked)
        run_loop(_hand_out(sockets, channels, processes, watch_stdin))
    for process in processes:
        if (code := process.exitcode) and code != -signal.SIGTERM:
            how = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
            _LOG.error("the gateway has stopped, because its process %s %s", process.pid, how)
            raise typer.Exit(code if code > 0 else exit_codes.EXIT_OTHER)


def _scripts_directory() -> tempfile.TemporaryDirectory[str]:
    try:
        return tempfile.TemporaryDirectory(prefix="quorumcache-scripts-")
    except OSError as problem:
        raise Misuse(
            f"--processes needs a temporary directory, in which the processes share Lua scripts: {problem.strerror}. "
            "Set TMPDIR to a writable directory, or leave out --processes"
        ) from None


def take_connections(worker: Worker, adopt: Callable[[socket.socket], None], end: asyncio.Event) -> None:
    """In a worker: give each connection from the parent to `adopt`. Set `end` when the parent closes the channel."""
    loop = asyncio.get_running_loop()

    def take() -> None:
        try:
            data, descriptors, _, _ = socket.recv_fds(worker.channel, 1, 1)
        except ConnectionError:  # The parent has ended before it read `_STARTED`.
            data, descriptors = b"", []
        for descriptor in descriptors:
            adopt(socket.socket(fileno=descriptor))
        if not data or end.is_set():
            loop.remove_reader(worker.channel.fileno())
            end.set()

    loop.add_reader(worker.channel.fileno(), take)
    with suppress(ConnectionError):  # The parent has ended, and `take` will see that.
        worker.channel.send(_STARTED)


def _work(serve: Callable[[Worker], None], worker: Worker, inherited: list[socket.socket]) -> None:
    for each in inherited:
        each.close()  # Otherwise the worker would not notice the parent's end, and would keep the port.
    threading.Thread(target=_end_with_parent, daemon=True).start()
    try:
        serve(worker)
    except QuorumCacheError as error:
        _LOG.error("%s", error, extra={"event": "failed"})
        sys.exit(exit_codes.code_of(error))


def _end_with_parent() -> None:
    """Send SIGTERM to this worker if its parent is killed. A worker that waits for a script reads no channel."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.kill(os.getpid(), signal.SIGTERM)


async def _hand_out(
    sockets: list[socket.socket], channels: list[socket.socket], processes: list[BaseProcess], watch_stdin: bool
) -> None:
    loop = asyncio.get_running_loop()
    end = end_of_service(with_stdin=watch_stdin)
    turns = deque(channels)
    starting = set(channels)
    on_hangup(lambda: None if starting else _pass_on_hangup(processes))

    def hear(channel: socket.socket) -> None:
        try:
            has_started = channel.recv(1) == _STARTED
        except ConnectionError:
            has_started = False
        starting.discard(channel)
        if not has_started:
            end.set()
        elif not (starting or end.is_set()):
            report_started()

    for each in (*channels, *sockets):
        each.setblocking(False)
    for channel in channels:
        loop.add_reader(channel.fileno(), hear, channel)
    for server in sockets:
        loop.add_reader(server.fileno(), _accept, server, turns)
    await end.wait()


def _pass_on_hangup(processes: list[BaseProcess]) -> None:
    for process in processes:
        if process.pid is not None and process.is_alive():
            os.kill(process.pid, signal.SIGHUP)


def _accept(server: socket.socket, turns: deque[socket.socket]) -> None:
    """Hand one connection to the next worker that can take it."""
    try:
        connection, _ = server.accept()
    except BlockingIOError, ConnectionError:
        return  # The client has left already.
    with connection:
        for _ in range(len(turns)):
            turns.rotate(-1)
            try:
                socket.send_fds(turns[-1], [b"c"], [connection.fileno()])
            except OSError:
                continue
            return
        _LOG.warning("closed a new connection, because all processes are too busy to take it")


def _stop(channels: list[socket.socket], processes: list[BaseProcess]) -> None:
    for channel in channels:
        channel.close()
    for process in processes:
        process.terminate()  # A process that waits for a script does not read its channel.
    end_s = time.monotonic() + STOP_S_MAX + 1
    for process in processes:
        process.join(max(0, end_s - time.monotonic()))
        process.kill()
        process.join()
