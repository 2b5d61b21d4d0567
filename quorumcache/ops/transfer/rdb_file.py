"""Lets a real Redis or Valkey server load an RDB file, so that the file can be read like any other server."""

import asyncio
import contextlib
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

from quorumcache.errors import DiskFailed, InvalidProof, Misuse
from quorumcache.ops.transfer.address import Address
from quorumcache.ops.transfer.module_notes import copy_without_notes
from quorumcache.ops.transfer.server import Disturbed, Server

#: Runs a server, and kills it when standard input ends. That also happens if this process is killed.
_GUARD: Final = 'exec 3<&0; (read -r _ <&3; kill -9 0) & exec "$@" </dev/null 3<&-'
_SERVER_OPTIONS: Final = (
    *("--port", "0", "--unixsocket", "socket", "--unixsocketperm", "600"),
    *("--save", "", "--dbfilename", "dump.rdb", "--databases", "1024"),
    *("--sanitize-dump-payload", "yes", "--crash-log-enabled", "no"),
)
#: A server has this long for each MiB of the file, and for one more.
_LOAD_S_PER_MIB: Final = 30.0
#: The path of a socket has at most 103 bytes on macOS. This leaves room for the names below the directory.
_SOCKET_DIRECTORY_BYTES_MAX: Final = 70
_LOAD_POLL_S: Final = 0.02
#: The last bytes of a file: the end mark and the checksum. `redis-cli --rdb -` leaves 40 digits after them.
_RDB_END: Final = re.compile(rb"\xff.{8}([0-9a-f]{40})?\Z", re.DOTALL)
_OTHER_FORMATS: Final = {
    rb"\x1f\x8b|\x28\xb5\x2f\xfd|\xfd7zXZ|BZh|PK\x03\x04": "it is compressed. Unpack it first",
    rb"\*\d+\r?\n|#TS:|file \S+ seq \d": "it is an append-only file, or has commands. Load it into Redis, and "
    "import from there",
    rb"(?s)(REDIS|VALKEY).*aof-(base|preamble)\xc0\x01": "it is only the beginning of an append-only file, without the "
    "later changes. Start Redis with all those files, and import from there",
    rb"(?i)quorumcache": "it is a file of quorumcache. For a backup, use quorumcache restore",
    rb"\Z": "it is empty",
}


class _TooNew(Exception):
    """The server does not know the file's format."""


class _NeedsModule(Misuse):
    """The server lacks a module that the file names."""


@contextlib.asynccontextmanager
async def loaded(file: Path, program: str | None, show: Callable[[str], None]) -> AsyncIterator[Address]:
    """Yield the address of a private server with the keys of `file`. Raises InvalidProof and Misuse.

    The server is `program`, or else the first of redis-server and valkey-server that can read the file.
    """
    version = _version_of(file)
    names = [program] if program else ["redis-server", "valkey-server"]
    programs = [os.path.abspath(found) for name in names if (found := shutil.which(name))]  # noqa: ASYNC240
    if not programs or sys.platform == "win32":
        raise Misuse(
            f"reading an RDB file needs {' or '.join(names)} on Linux or macOS, and there is no such program. "
            "Install Redis or Valkey, or name its server with --redis-server"
        )
    for each in programs:
        with contextlib.ExitStack() as stack:
            try:
                try:
                    address = await _serve(each, file, file, stack, show)
                except _NeedsModule:
                    copy = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumcache-"))) / "copy.rdb"
                    show(f"Copying {file} without the notes of modules")
                    if not await asyncio.to_thread(_copy_checked, each, file, copy):
                        raise
                    address = await _serve(each, file, copy, stack, show)
            except _TooNew:
                continue
            yield address
            return
    raise Misuse(
        f"{file} has the format {version}, which {' and '.join(programs)} cannot read. Install the version of Redis "
        "or Valkey that wrote the file, and name its server with --redis-server"
    )


async def _serve(
    program: str, file: Path, content: Path, stack: contextlib.ExitStack, show: Callable[[str], None]
) -> Address:
    """Run a server with the file `content` until `stack` ends. Messages call that file `file`."""
    parent = None if len(tempfile.gettempdirb()) <= _SOCKET_DIRECTORY_BYTES_MAX else "/tmp"
    try:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumcache-", dir=parent)))
    except OSError as problem:
        raise DiskFailed(f"no directory for a socket: {problem.strerror}. Name a short one in TMPDIR") from None
    process = _start(program, content, directory)
    stack.callback(process.communicate)  # This closes the server's input, and waits for its end.
    return await _wait_until_loaded(process, file, directory, show)


def _copy_checked(program: str, file: Path, copy: Path) -> bool:
    """Do `copy_without_notes`, and verify the checksum that the copy lacks. Raises InvalidProof and DiskFailed."""
    try:
        if not copy_without_notes(file, copy):
            return False
        # Under this name, the program of Redis or Valkey only checks a file, and needs no modules.
        words = ["valkey-check-rdb redis-check-rdb", str(file.absolute())]
        check = subprocess.run(words, executable=program, capture_output=True, check=False, timeout=_load_s(file))
    except (OSError, subprocess.TimeoutExpired) as problem:
        raise DiskFailed(f"{file} cannot be copied and checked: {problem}. Name another directory in TMPDIR") from None
    if check.returncode:
        raise InvalidProof(f"{file} is damaged. redis-check-rdb says where")
    return True


def _load_s(file: Path) -> float:
    return _LOAD_S_PER_MIB * (2 + (file.stat().st_size >> 20))


def _version_of(file: Path) -> str:
    """Return the format that a file names in its first bytes. Raise an error if it is no whole RDB file."""
    try:
        if not stat.S_ISREG(file.stat().st_mode):
            raise Misuse(f"{file}: is not a regular file. Name the RDB file itself, such as dump.rdb")
        with file.open("rb") as opened:
            head = opened.read(512)
            opened.seek(max(0, opened.seek(0, os.SEEK_END) - 49))
            tail = opened.read()
    except FileNotFoundError, NotADirectoryError:
        # An address without its scheme may have a password in it.
        shown = "the source" if "@" in str(file) else file
        raise Misuse(f"{shown}: there is no such file. For a server, write redis://HOST:PORT") from None
    except OSError as problem:
        raise Misuse(f"{file}: cannot be read: {problem.strerror}") from None
    for pattern, reason in _OTHER_FORMATS.items():
        if re.match(pattern, head):
            raise InvalidProof(f"{file} is not an RDB file: {reason}.")
    magic = re.match(rb"REDIS\d{4}|VALKEY\d{3}", head)
    if magic is None:
        raise InvalidProof(f"{file} is not an RDB file: it does not begin with REDIS or VALKEY and a version.")
    if not _RDB_END.search(tail) and magic[0] > b"REDIS0004":
        raise InvalidProof(f"{file} is damaged: it is cut off, or has other data after its end.")
    return magic[0].decode()


def _start(program: str, file: Path, directory: Path) -> subprocess.Popen[bytes]:
    # Redis never writes into an RDB file. If it saved, it would replace the link.
    (directory / "dump.rdb").symlink_to(file.absolute())
    with (directory / "log").open("wb") as log:
        return subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, "sh", program, *_SERVER_OPTIONS],
            cwd=directory,
            env=os.environ | {"LC_ALL": "C"},
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )


async def _wait_until_loaded(
    process: subprocess.Popen[bytes], file: Path, directory: Path, show: Callable[[str], None]
) -> Address:
    address = Address(str(directory / "socket"))
    loop = asyncio.get_running_loop()
    end_s = loop.time() + _load_s(file)
    with Server(address, str(file)) as server:
        while process.poll() is None:
            if loop.time() > end_s:
                raise Misuse(f"{file}: the server does not finish loading it. Load it yourself, and import from there")
            with contextlib.suppress(Disturbed):  # The server does not listen yet, or has just ended.
                (text,) = await server.ask_once(0, [("INFO", "persistence")])
                if b"\nloading:0" in text:
                    return address
                if percent := re.search(rb"loading_loaded_perc:(\d+)", text):
                    show(f"Loading {file}: {int(percent[1])} %")
            await asyncio.sleep(_LOAD_POLL_S)
    raise _error_in((directory / "log").read_text(errors="replace"), file, process.returncode)


def _error_in(log: str, file: Path, status: int) -> Exception:
    """Return the error for the log of a server that has ended."""
    if re.search(r"Can't handle RDB format version|Wrong signature", log):
        return _TooNew()
    lines = [line.partition(" # ")[2] for line in log.partition("Server initialized")[2].splitlines()]
    causes = [line for line in lines if line and not line.startswith("WARNING")]
    cause = "".join(letter for letter in " ".join(causes[:2])[:400] if letter.isprintable())
    if "module" in cause:
        return _NeedsModule(
            f"{file} has data of a Redis module. Import from a server that has the module. It says: {cause}"
        )
    if "Server initialized" not in log:
        return Misuse(f"the server for {file} does not start: {' '.join(log.split())[-300:]}")
    if status == -9 and not cause:
        return Misuse(f"the server for {file} was killed. It needs as much memory as the Redis that wrote the file")
    return InvalidProof(f"{file} is damaged. The server says: {cause or f'nothing, and ends with status {status}'}")
