"""Starts processes as copies of one that has imported the package already. Importing takes longer than most tests."""

import asyncio
import multiprocessing
import os
import runpy
import signal
import socket
import sys
from typing import Final

from quorumcache.testing.node_handles import PIPE_LINE_BYTES_MAX

FORKS: Final = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["uvloop", "quorumcache.testing.byzantine", "tests.storage.killed_writer", __name__])


class Forked:
    """Runs `python -m MODULE`, and offers the part of `asyncio.subprocess.Process` that `LocalCluster` uses."""

    stdin: asyncio.StreamWriter
    stdout: asyncio.StreamReader

    @classmethod
    async def run_module(cls, module: str) -> Forked:
        self = cls()
        (stdin, their_stdin), (stdout, their_stdout) = socket.socketpair(), socket.socketpair()
        with their_stdin, their_stdout:
            self._process = FORKS.Process(target=_run, args=(module, their_stdin, their_stdout), daemon=True)
            self._process.start()
        self.pid = self._process.pid
        _, self.stdin = await asyncio.open_unix_connection(sock=stdin)
        self.stdout, self._stdout_end = await asyncio.open_unix_connection(sock=stdout, limit=PIPE_LINE_BYTES_MAX)
        return self

    def send_signal(self, number: int) -> None:
        if not self._process.is_alive():
            raise ProcessLookupError
        os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    async def wait(self) -> None:
        while self._process.is_alive():  # noqa: ASYNC110 - several callers may wait
            await asyncio.sleep(0.005)
        self._stdout_end.close()
        await self._stdout_end.wait_closed()


def _run(module: str, stdin: socket.socket, stdout: socket.socket) -> None:
    with open(stdin.detach()) as sys.stdin, open(stdout.detach(), "w") as sys.stdout:
        runpy.run_module(module, run_name="__main__")
