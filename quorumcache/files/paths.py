"""Expands `~` in the paths that users give. No shell does that for a program's text, a unit file or `--key=~/a`."""

import os
from pathlib import Path

from quorumcache.errors import Misuse


def expanded(path: str | os.PathLike[str]) -> str:
    """Return `path` with the home directory in place of `~`, unless a file really has that name."""
    text = os.fspath(path)
    in_home = os.path.expanduser(text)
    return text if in_home != text and os.path.lexists(text) else in_home


def expanded_path(path: str | os.PathLike[str]) -> Path:
    """Do `expanded`, and return a `Path`."""
    return Path(expanded(path))


def expanded_for_changes(path: str | os.PathLike[str], kind: str, file_name: str = "") -> str:
    """Return the path of an outbox or queue, with the home directory in place of `~`.

    Raises Misuse if the literal path has one, or has its file `file_name`. That may hold changes which nobody else has.
    """
    text = os.fspath(path)
    in_home = os.path.expanduser(text)
    if in_home != text and os.path.isfile(os.path.join(text, file_name) if file_name else text):
        raise Misuse(
            f"{text} stands for {in_home}, but there is {kind} at {os.path.abspath(text)}, which may have waiting "
            "changes: stop its programs and move it, or give its full path"
        )
    return in_home
