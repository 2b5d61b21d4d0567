"""Reads secrets from files, environment variables and open descriptors, and creates files for them.

No error shows a secret. Error trackers also collect the local variables of each function in a traceback. So functions
that read or parse a secret return the problem as text, and a caller that never had the secret raises the error.
"""

import errno
import os
import re
import select
import shlex
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from quorumcache.errors import KeyFileError
from quorumcache.files.disk import sync, sync_directory
from quorumcache.files.text_file import decode_text
from quorumcache.files.variables import unquoted

SECRET_BYTES_MAX: Final = 4096

_DESCRIPTOR_S_MAX: Final = 5.0
_POSIX: Final = os.name == "posix"
_NO_FILE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG)
# Matches a secret that was given in place of a path: several lines, the first line of a key file or of PEM, or hex.
_A_SECRET: Final = re.compile(r"\n\s*\S|quorumcache (key file|data keys)|-----BEGIN|[0-9a-fA-F]{32}")
_OPEN_IT: Final = "Open the secret's file for the command, as in: quorumcache ... fd:7 7<FILE"
_GIVEN_ITSELF: Final = (
    "there is no such file. The argument may be the secret itself, so it is not repeated here. Give the path of "
    "its file; or env:NAME, where the environment variable NAME holds the content; or fd:NUMBER, an open descriptor to "
    "read it from. A secret that was on a command line may have been seen by others: make a new one."
)

#: Descriptors that were read and closed. The system reuses their numbers for other files, which must not be read here.
_numbers_read: Final[set[int]] = set()


def create_secret_file(path: Path, text: str) -> None:
    """Create a file with this ASCII text that only its owner may read (mode 0600).

    Raises KeyFileError if the file exists or cannot be written. No incomplete file stays behind.
    """
    try:
        # O_EXCL protects an existing key, and the target of a link that somebody else put there.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise KeyFileError(
            f"{path}: exists already, and a key is never written over. Choose another name, or move it away."
        ) from None
    except OSError as problem:
        raise KeyFileError(f"{path}: cannot be created: {problem.strerror}.") from None
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(text.encode("ascii"))
            file.flush()
            sync(file.fileno())
        sync_directory(path.parent)
    except BaseException as problem:
        path.unlink(missing_ok=True)
        if isinstance(problem, OSError):
            raise KeyFileError(f"{path}: cannot be written: {problem.strerror}.") from None
        raise


def lines_of(content: bytes) -> list[str]:
    """Return the lines of a key file that hold something, without surrounding spaces. Raises NotText.

    A variable set in an `.env` file is a single line, with `\\n` in place of each line end. It may be in quotes.
    """
    text = unquoted(decode_text(content))
    if "\n" not in text:
        text = text.replace("\\r", "").replace("\\n", "\n")
    return [line.strip() for line in text.split("\n") if line.strip()]


def remedy_for(path: Path, for_file: str) -> str:
    """Return what to do about a damaged secret. If it came from a variable, its file is probably sound."""
    in_variable = "Put the whole file into the variable, on one line with \\n for each line end, and without quotes."
    return in_variable if str(path).startswith("env:") else for_file


def read_secret[T](
    path: Path, parse: Callable[[bytes], T], *, hint: str = "", bytes_max: int = SECRET_BYTES_MAX
) -> tuple[T | None, str]:
    """Return the result of `parse` for the content of a secret file, or None and a text that says what is wrong.

    The caller should delete its variable `path` and then raise KeyFileError with that text. A user may have given the
    secret itself as the path.

    Instead of a file, `path` can be `env:NAME` for an environment variable, or `fd:NUMBER` for an open descriptor. The
    descriptor is closed after reading, and a process can read each number only once.

    `parse` may raise KeyFileError. If the content is longer than `bytes_max`, `parse` gets one byte more than that.

    If the file does not exist, the error shows the path and `hint`, which tells the user what to do. Give no hint if
    the secret can look like a path, as a password can. The error then leaves out the missing file's path.
    """
    try:
        return parse(_content(path, hint, bytes_max)), ""
    except KeyFileError as error:
        return None, str(error)


def _content(path: Path, hint: str, bytes_max: int) -> bytes:
    kind, _, rest = str(path).partition(":")
    if kind == "env" and rest:
        value = os.environ.get(rest)
        if value is None:
            raise _not_found(path, "there is no such environment variable. Put a file's content into it.")
        return os.fsencode(value)[: bytes_max + 1]
    if kind == "fd" and rest.isascii() and rest.isdigit():
        return _read_descriptor(path, int(rest), bytes_max)
    try:
        # Without O_NONBLOCK, opening a named pipe would wait for ever.
        descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_NONBLOCK", 0))
        with os.fdopen(descriptor, "rb") as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise KeyFileError(f"{path}: is not a regular file. Name a key file.")
            if _POSIX:
                _check_mode(path, status)
            return file.read(bytes_max + 1)
    except OSError as problem:
        if problem.errno in _NO_FILE:
            raise _not_found(path, hint and f"no such file. {hint}") from None
        raise KeyFileError(f"{path}: cannot be read: {problem.strerror}.") from None


def _check_mode(path: Path, status: os.stat_result) -> None:
    """Raise KeyFileError if others have access. But root may lend a secret to a group, as Kubernetes does."""
    mode = stat.S_IMODE(status.st_mode)
    is_lent = status.st_uid == 0 and not os.access(path, os.W_OK)
    if not mode & (0o037 if is_lent else 0o077):
        return
    remedy = f"Run: chmod 600 {shlex.quote(str(path))}"
    if is_lent:
        remedy = "Give it mode 0440 and a group of this user: in Kubernetes, `defaultMode: 0440` and an `fsGroup`"
    raise KeyFileError(
        f"{path}: its mode {mode:04o} lets other users access a secret. {remedy} (and if others may have read it, make "
        "a new one). Or put its content into an environment variable, and give env:NAME in place of the path."
    )


def _not_found(path: Path, words: str) -> KeyFileError:
    return KeyFileError(_GIVEN_ITSELF if not words or _A_SECRET.search(str(path)) else f"{path}: {words}")


def _read_descriptor(path: Path, number: int, bytes_max: int) -> bytes:
    if number in _numbers_read and not _is_inheritable(number):
        raise KeyFileError(
            f"{path}: was read and closed before, and the number may belong to another file. Each secret takes a "
            "descriptor of its own. In Python, if you opened another one with the same number, first call "
            f"os.set_inheritable({number}, True)."
        )
    try:
        kind = os.fstat(number).st_mode
        # Descriptors that the process opened for itself, such as an event loop's, are usually neither files nor pipes.
        if not (stat.S_ISREG(kind) or stat.S_ISFIFO(kind)):
            raise KeyFileError(f"{path}: is neither a file nor a pipe. {_OPEN_IT}")
        os.read(number, 0)  # Fails if the descriptor is write-only. select() would only wait.
    except OSError, OverflowError:
        raise KeyFileError(f"{path}: no descriptor of that number is open for reading. {_OPEN_IT}") from None
    content = b""
    end_s = time.monotonic() + _DESCRIPTOR_S_MAX
    try:
        while len(content) <= bytes_max:
            if not select.select([number], [], [], max(0.0, end_s - time.monotonic()))[0]:
                # Do not close the descriptor, because it may belong to other code.
                raise KeyFileError(f"{path}: the input did not end within {_DESCRIPTOR_S_MAX:.0f} s.")
            part = os.read(number, bytes_max + 1 - len(content))
            if not part:
                break
            content += part
        _numbers_read.add(number)
        _close(number)
    except (OSError, ValueError) as problem:
        raise KeyFileError(f"{path}: cannot be read: {getattr(problem, 'strerror', None) or problem}.") from None
    if not content:
        raise KeyFileError(f"{path}: nothing is written there. Write a key file's content to it.")
    return content


def _is_inheritable(number: int) -> bool:
    """Return whether child processes inherit the descriptor. Python never opens one like that for itself."""
    try:
        return os.get_inheritable(number)
    except OSError:
        return False


def _close(number: int) -> None:
    """Close a descriptor, so that no child process inherits it.

    Standard input is replaced with an empty file instead. Otherwise the event loop could get number 0 for a descriptor
    of its own, and would then end the process.
    """
    if number == 0:
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, 0)
        os.close(nothing)
    else:
        os.close(number)
