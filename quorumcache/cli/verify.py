"""`quorumcache verify`: checks a portable proof without any node, and says what it proves."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.backup import verify_backup
from quorumcache.cli.output import console_of, escape, say, write_value
from quorumcache.cli.trust import trust_of

if TYPE_CHECKING:
    from quorumcache.files.proof import ProvenWrite

SHOWN_BYTES_MAX = 200
PROOF_FILE_BYTES_MAX = 12 << 20


def verify(
    file: Annotated[Path, typer.Argument(help="A proof from get --proof, or a backup.", show_default=False)],
    cluster: Annotated[
        Path | None,
        typer.Option(
            "--cluster",
            "-c",
            help="A cluster file whose administrators you trust. The proof has to come from their cluster.",
        ),
    ] = None,
    value: Annotated[bool, typer.Option("--value", help="Print only the proven value, unchanged.")] = False,
) -> None:
    """Check a proof that a value was written, or a backup. This asks no node.

    A proof shows who wrote the value and when, and that a quorum of nodes accepted it. You can give it to anybody. It
    does not show whether the value was replaced later.

    Example: [bold]quorumcache get hello --proof hello.proof && quorumcache verify hello.proof[/bold]
    """
    from quorumcache.errors import InvalidProof, Misuse
    from quorumcache.files.evidence import EVIDENCE_FORMAT
    from quorumcache.files.proof import FORMAT_BYTES_MAX, check_proof
    from quorumcache.ops.backup_file import BACKUP_PREFIX, check_readable

    trust = trust_of(cluster)
    try:
        with file.open("rb") as opened:
            data = opened.read(PROOF_FILE_BYTES_MAX + 1)
            check_readable(file, data, is_seekable=opened.seekable())
    except OSError as problem:
        raise Misuse(f"{file}: cannot be read: {problem.strerror}") from None
    if data.startswith(BACKUP_PREFIX):
        if value:
            raise Misuse(f"{file}: is a backup, and --value is for the proof of one value")
        verify_backup(file, cluster)
        return
    try:
        proven = check_proof(data, **trust)
        is_orphan = cluster is not None and _check_against_present(proven, cluster)
    except InvalidProof as error:
        if EVIDENCE_FORMAT.encode() in data[:FORMAT_BYTES_MAX]:
            raise InvalidProof(
                f"{file}: is evidence and proves no value. Check it with quorumcache evidence verify"
            ) from None
        raise InvalidProof(f"{file}: {error}") from None
    if is_orphan:
        say(
            "Warning: this proof rests on the keys of former nodes, with which anybody can back-date a write. Rely on "
            "it only if you had it before these nodes left, or if the cluster still returns the value.",
            err=True,
        )
    if value:
        write_value(proven.value or b"")
        return
    _explain(proven)


def _check_against_present(proven: ProvenWrite, cluster: Path) -> bool:
    """Return whether the certificate is an orphan (§9). Raises InvalidProof if the write is later than its epoch."""
    from quorumcache.cli.formatting import time_text
    from quorumcache.errors import InvalidProof
    from quorumcache.files.epoch_ends import ended_by_us
    from quorumcache.files.founding import cluster_file_of, read_cluster_file

    then = proven.configuration
    present = read_cluster_file(cluster).configuration
    ended_us = ended_by_us(cluster_file_of(cluster), range(then.epoch, present.epoch))
    if ended_us is not None and proven.written_us > then.first_floor_us(ended_us):
        raise InvalidProof(
            f"the write is dated {time_text(proven.written_us)}, but its epoch {then.epoch} had ended by "
            f"{time_text(ended_us)}, as a note beside the cluster file says. It is forged, unless that note is wrong"
        )
    remaining = [x for x in then.nodes if x.name in proven.granted_by and present.node_by_key(x.key)]
    return then.epoch < present.epoch and bool(proven.granted_by) and len(remaining) <= present.f


def _explain(proven: ProvenWrite) -> None:
    from rich.table import Table

    from quorumcache.cli.formatting import as_text, time_text

    configuration = proven.configuration
    console = console_of(wraps=True)
    console.print("[bold green]Valid.[/bold green] The signatures, hashes and rights in this proof are all in order.\n")
    table = Table(show_header=False, box=None, padding=(0, 2, 0, 2))
    table.add_column(style="dim")
    table.add_column(overflow="fold")
    table.add_row("cluster", f"{escape(configuration.cluster_id)}, epoch {configuration.epoch}")
    table.add_row("key", f"{escape(as_text(proven.key))} in namespace {escape(proven.namespace)}")
    if proven.field:
        table.add_row("field", escape(as_text(proven.field)))
    if proven.value is None:
        table.add_row("value", "deleted")
    else:
        value = proven.value
        table.add_row("value", f"{escape(as_text(value, SHOWN_BYTES_MAX))}  [dim]{len(value)} bytes[/dim]")
    status = "" if proven.writer_status == "active" else f" [yellow]({proven.writer_status} in this epoch)[/yellow]"
    table.add_row("written by", f"{escape(proven.writer)}{status}  [dim]{proven.writer_key.hex()}[/dim]")
    table.add_row("written at", time_text(proven.written_us))
    if proven.expires_at_us:
        table.add_row("expires at", time_text(proven.expires_at_us))
    table.add_row(
        "granted by",
        f"{', '.join(map(escape, proven.granted_by))}: {len(proven.granted_by)} of {configuration.n} nodes, "
        f"{configuration.q} are needed",
    )
    if proven.batch_count > 1:
        table.add_row("batch", f"written together with {proven.batch_count - 1} others")
    for admin in proven.admins:
        table.add_row("administrator", f"[dim]{admin.hex()}[/dim]")
    console.print(table)
    console.print()
    if proven.admins_trusted:
        console.print("The configuration is signed by the administrators of the cluster file that you named.")
    else:
        console.print(
            "[yellow]Check that the administrators above are the right ones:[/yellow] compare their keys, or name a "
            "cluster file that you trust with --cluster."
        )
    console.print("[dim]The proof does not show whether the value was replaced later.[/dim]")
