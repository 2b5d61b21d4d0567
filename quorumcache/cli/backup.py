"""`quorumcache backup` and `restore`, and the part of `verify` that checks backups."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from quorumcache.cli import connection_options as options
from quorumcache.cli.connection_options import ClusterOption, DataKeysOption, KeyOption, TimeoutOption
from quorumcache.cli.formatting import bytes_text, time_text
from quorumcache.cli.list_options import names_in
from quorumcache.errors import InvalidProof, Misuse, QuorumCacheError

if TYPE_CHECKING:
    from collections import Counter

    from quorumcache.core.config import Configuration
    from quorumcache.ops.restore import Result

FileArgument: TypeAlias = Annotated[Path, typer.Argument(help="The backup file.", show_default=False)]
NamespacesOption: TypeAlias = Annotated[
    list[str] | None, typer.Option("--namespace", "-n", metavar="NAME,...", help="The namespaces. Default: all.")
]

_SKIP_REASONS: Final[dict[Result, str]] = {
    "exists": "the cluster has them already (--overwrite replaces them)",
    "expired": "they have expired",
    "revoked": "a revoked writer wrote them",
    "empty": "they are empty, or counters of 0",
    "crowded": "they have more siblings than one writer may write",
}


def backup(
    file: FileArgument,
    namespaces: NamespacesOption = None,
    cluster: ClusterOption = None,
    key: KeyOption = None,
    timeout: TimeoutOption = 10.0,
) -> None:
    """Copy the keys of a running cluster, with their certificates, into a new file.

    Each key is read at its own moment, so the file is not a snapshot of the whole cluster. Encrypted values stay
    encrypted. Namespaces that not everybody may read need --key. quorumcache verify checks the file offline.

    Example: [bold]quorumcache backup monday.backup --cluster my-cluster[/bold]
    """
    from quorumcache.cli.event_loops import run_loop
    from quorumcache.client.redis_data.records import head_of
    from quorumcache.ops.backup import back_up
    from quorumcache.ops.backup_file import create_backup

    def has_pages(value: bytes) -> bool:
        return (head := head_of(value)) is not None and head.pages_count > 0

    secret = options.read_key(key)
    with create_backup(file) as writer:
        signed = options.follow_epochs(cluster, timeout)[0]
        names = names_in(namespaces) or [space.name for space in signed.configuration.namespaces]
        counts = run_loop(back_up(signed, secret, names, writer, timeout_s=timeout, has_pages=has_pages))
    typer.echo(f"Wrote {file}, {bytes_text(file.stat().st_size)}. {_counts_text(counts)}")


def restore(
    file: FileArgument,
    namespaces: NamespacesOption = None,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Also replace keys that the cluster has.")] = False,
    source: Annotated[
        Path | None, typer.Option("--from", help="For a backup of another cluster: that cluster's latest cluster.toml.")
    ] = None,
    cluster: ClusterOption = None,
    key: KeyOption = None,
    data_keys: DataKeysOption = None,
    timeout: TimeoutOption = 10.0,
) -> None:
    """Verify a backup, and write its keys into a running cluster.

    Keys that exist stay as they are, unless you give --overwrite. Keys that were deleted after the backup come back.
    The writer of --key becomes the writer of all restored keys. They expire at their original time.

    Example: [bold]quorumcache restore monday.backup --cluster my-cluster[/bold]
    """
    from quorumcache.cli.event_loops import run_loop
    from quorumcache.client import Client
    from quorumcache.ops.backup_file import open_backup
    from quorumcache.ops.restore import Restorer, check_fit

    path = options.cluster_path(cluster)
    writer, secrets = options.read_key(options.key_path(path, key)), options.read_data(data_keys)
    with open_backup(file) as opened:
        epochs = options.follow_epochs(cluster, timeout)
        trusted = _history(source) if source else [*(signed.configuration for signed in epochs), *_history(path)]
        if not opened.is_from(trusted):
            raise Misuse(
                f"{file} is of another cluster, {opened.configuration.cluster_id} in epoch "
                f"{opened.configuration.epoch}. If you trust that cluster, name its cluster file with --from"
            )
        counts = opened.verify()
        names = names_in(namespaces) or [name for name, count in counts.items() if count]
        check_fit(opened, names, epochs[0].configuration)

        async def write() -> Counter[Result]:
            async with Client(epochs[0], key=writer, namespace=names[0], data_keys=secrets, timeout=timeout) as client:
                return await Restorer(opened, client, trusted[0], secrets, overwrite=overwrite).run(names)

        if not names:
            typer.echo("The backup has no keys.")
            return
        results = run_loop(write())
    typer.echo(f"Keys restored: {results['restored']:,}")
    for result, reason in _SKIP_REASONS.items():
        if results[result]:
            typer.echo(f"Keys left out because {reason}: {results[result]:,}")
    if results["crowded"]:
        raise QuorumCacheError("the restore is incomplete, because keys with too many siblings were left out")


def verify_backup(file: Path, cluster: Path | None) -> None:
    """Verify a backup without any node, and print what it holds.

    If `cluster` is given, the backup must come from that cluster.
    """
    from quorumcache.ops.backup_file import open_backup

    with open_backup(file) as opened:
        if cluster is not None and not opened.is_from(_history(cluster)):
            raise InvalidProof(f"{file}: is not a backup of the cluster in {cluster}")
        counts = opened.verify()
    origin = f"cluster {opened.configuration.cluster_id}, epoch {opened.configuration.epoch}"
    typer.echo(f"Valid backup of {origin}, begun at {time_text(opened.began_us)}.\n{_counts_text(counts)}")
    if cluster is None:
        typer.echo("Anybody can create a cluster of that name. To check that it is yours, add --cluster.")


def _history(cluster: Path) -> list[Configuration]:
    """Return the configuration in a cluster file, and the earlier ones in the files beside it."""
    from quorumcache.wire.founding import cluster_file_of, read_cluster_file
    from quorumcache.wire.signing import history_beside

    return [x.configuration for x in (read_cluster_file(cluster), *history_beside(cluster_file_of(cluster)))]


def _counts_text(counts: dict[str, int]) -> str:
    return "Keys: " + ", ".join(f"{count:,} in {name}" for name, count in counts.items())
