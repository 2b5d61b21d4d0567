"""Spells out the command that an administrator runs next, so that it runs as it is printed."""

from __future__ import annotations  # noqa: TID251

import os
import shlex
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import chain, count, filterfalse
from pathlib import Path
from typing import TYPE_CHECKING

from quorumcache.errors import KeyFileError

if TYPE_CHECKING:
    from quorumcache.core.config import Configuration


def admin_command(cluster: Path, *words: object, key: Path | str | None = None) -> str:
    """Return a command of `quorumcache admin` for a shell."""
    options = ("--cluster", cluster, *(() if key is None else ("--key", key)))
    return shlex.join(map(str, ("quorumcache", "admin", *words, *options)))


def plan_command(cluster: Path, writer: str, key: Path | None) -> str:
    """Return the command that writes a plan for the keys of `writer` to a new file."""
    names = chain(["plan.csv"], (f"plan-{number}.csv" for number in count(2)))
    return admin_command(cluster, "keep-data", writer, "--plan", next(filterfalse(os.path.lexists, names)), key=key)


def admin_key_file(cluster: Path) -> Path | str:
    """Return the only administrator's key file beside the cluster file, or else a placeholder."""
    from quorumcache.files.founding import admin_key_path, cluster_file_of

    found = list(admin_key_path(cluster_file_of(cluster).parent, "").parent.glob("admin*.key"))
    return found[0] if len(found) == 1 else "ADMIN_KEY_FILE"


def new_key_file(cluster: Path, config: Configuration, old: str) -> Path | None:
    """Return the file of the key that has replaced `old`. It may be in the working directory, or in keys/."""
    from quorumcache.files.founding import writer_key_paths

    successors = {writer.key for writer in config.writers if writer.name == old.rpartition(".")[0]}
    return _file_of(successors, [*sorted(Path().glob("*.key")), *writer_key_paths(cluster)])


def _file_of(wanted: Collection[bytes], files: Iterable[Path]) -> Path | None:
    from quorumcache.files.key_files import read_key_file

    for file in files:
        with suppress(KeyFileError):  # It has another role, or belongs to another user.
            if read_key_file(file, role="writer").public in wanted:
                return file
    return None
