"""Starts a real Redis server for comparisons, and reads replies without losing their RESP types.

The server is `redis-server` on the PATH, or the program in the environment variable REDIS_SERVER.
"""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from typing import IO, Any, NamedTuple

SERVER = os.environ.get("REDIS_SERVER") or shutil.which("redis-server")
_WAIT_S = 60


class Reply(NamedTuple):
    """The first byte of a reply, and its text or its parts. The content of a null is None."""

    mark: str
    content: Any

    def __repr__(self) -> str:
        return f"{self.mark}{self.content!r}"


def read_reply(stream: IO[bytes]) -> Reply:
    line = stream.readline()
    assert line, "the connection was closed"
    mark, text = chr(line[0]), line[1:-2]
    if mark == "_" or (mark in "$*" and text == b"-1"):
        return Reply(mark, None)
    if mark in "$=":
        return Reply(mark, stream.read(int(text) + 2)[:-2])
    if mark in "*~>%":
        return Reply(mark, [read_reply(stream) for _ in range(int(text) * (2 if mark == "%" else 1))])
    return Reply(mark, text)


class Connection(contextlib.ExitStack):
    """A blocking connection to a socket file or a local port."""

    def __init__(self, address: str | int) -> None:
        super().__init__()
        with contextlib.ExitStack() as on_error:
            self._socket = on_error.enter_context(
                socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
            )
            self._socket.settimeout(_WAIT_S)
            self._socket.connect(address if isinstance(address, str) else ("127.0.0.1", address))
            self.push(on_error.pop_all())
        self._stream = self.enter_context(self._socket.makefile("rb"))

    def send(self, *words: bytes) -> None:
        self._socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))

    def ask(self, *words: bytes) -> Reply:
        self.send(*words)
        return self.read()

    def read(self) -> Reply:
        return read_reply(self._stream)

    def version(self) -> tuple[int, ...]:
        return tuple(map(int, re.findall(rb"redis_version:(\d+)\.(\d+)", self.ask(b"INFO").content)[0]))


@contextlib.contextmanager
def real_redis(*more: str) -> Iterator[str]:
    """Run an empty server with `more` options, and yield the path of its socket."""
    assert SERVER
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/socket"
        options = ("--port", "0", "--unixsocket", path, "--save", "", "--dir", folder, "--hz", "500")
        with subprocess.Popen(
            [SERVER, *options, *more], stdout=subprocess.DEVNULL, env=os.environ | {"LC_ALL": "C"}
        ) as server:
            try:
                deadline = time.monotonic() + _WAIT_S
                while not _is_listening(path):
                    assert server.poll() is None, f"{SERVER} has ended"
                    assert time.monotonic() < deadline, f"{SERVER} does not listen"
                    time.sleep(0.01)
                yield path
            finally:
                server.terminate()


def _is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0
