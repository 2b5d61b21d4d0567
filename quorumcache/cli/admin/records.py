"""Finds the directory that records what an administrator's key has signed."""

from pathlib import Path
from typing import Annotated, TypeAlias

import typer

from quorumcache.errors import Misuse

SignedOption: TypeAlias = Annotated[
    Path | None,
    typer.Option(
        "--signed",
        help="The directory that records what the key signed. Default: beside the key file.",
        show_default=False,
    ),
]


def record_at(key: Path, signed: Path | None) -> Path:
    """Return the directory that records what an administrator's key signed.

    Raises Misuse if the key is not in a file and the user named no directory. A default would depend on the directory
    in which the command runs, so the key could forget what it signed.
    """
    from quorumcache.files.signing import record_of

    if signed is not None:
        return signed
    if str(key).startswith(("env:", "fd:")):
        raise Misuse(
            "the record of a key's signatures is beside its file, and this key comes from no file. Name the record's "
            "directory with --signed, and always use the same one: without its record, a key can split the cluster"
        )
    return record_of(key)
