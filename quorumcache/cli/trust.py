"""The options that say from which cluster a proof, an evidence file or a backup has to come."""

from __future__ import annotations  # noqa: TID251

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer

from quorumcache.cli.options import CLUSTER_VARIABLE
from quorumcache.errors import Misuse

if TYPE_CHECKING:
    from quorumcache.files.trust import Trust

TrustedClusterOption: TypeAlias = Annotated[
    Path | None,
    typer.Option(
        "--cluster",
        "-c",
        envvar=CLUSTER_VARIABLE,
        help="The cluster file that you trust, or its directory. The file has to come from that cluster.",
        show_default=False,
    ),
]
AdminsOption: TypeAlias = Annotated[
    list[str] | None,
    typer.Option(
        "--admin",
        metavar="KEY",
        help="In place of a cluster: an administrator's public key. Repeat it for each; more than half must have "
        "signed. Keys alone tell nothing about later revocations.",
        show_default=False,
    ),
]


def trust_of(cluster: Path | None, admins: list[str] | None) -> Trust | None:
    """Return whom the options trust, or None if they name nobody. Raises Misuse and ConfigurationError."""
    from quorumcache.files.trust import trust_in_admins, trust_in_cluster

    if admins:
        return trust_in_admins([_key_in(text) for text in admins])
    return None if cluster is None else trust_in_cluster(cluster)


def unchecked(file: Path) -> Misuse:
    """Return the error for a file whose content was shown without trust in anybody."""
    return Misuse(
        f"{file}: is unchecked, because anybody can create a cluster with these names. Name the cluster that you "
        f"trust with --cluster cluster.toml or in {CLUSTER_VARIABLE}, or its administrators with --admin KEY"
    )


def _key_in(text: str) -> bytes:
    try:
        key = bytes.fromhex(text)
    except ValueError:
        key = b""
    if len(key) != 32:
        raise Misuse("--admin takes a public key of 64 hex digits, as quorumcache admin show prints it")
    return key
