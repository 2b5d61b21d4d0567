"""`quorumcache verify`: checks a portable proof without any node, and says what it proves."""

from __future__ import annotations  # noqa: TID251

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.backup import verify_backup
from quorumcache.cli.output import console_of, escape, say, write_value
from quorumcache.cli.trust import AdminsOption, TrustedClusterOption, trust_of, unchecked

if TYPE_CHECKING:
    from quorumcache.files.proof import ProvenWrite

SHOWN_BYTES_MAX = 200


def verify(
    file: Annotated[Path, typer.Argument(help="A proof from get --proof, or a backup.", show_default=False)],
    cluster: TrustedClusterOption = None,
    admins: AdminsOption = None,
    value: Annotated[bool, typer.Option("--value", help="Print only the proven value, unchanged.")] = False,
) -> None:
    """Check a proof that a value was written, or a backup. This asks no node.

    A proof shows who wrote the value and when, and that a quorum of nodes accepted it. You can give it to anybody. It
    does not show whether the value was replaced later. Without --cluster or --admin, the command shows the content as
    unchecked, and exits with 2.

    Example: [bold]quorumcache verify hello.proof --cluster my-cluster[/bold]
    """
    from quorumcache.errors import InvalidProof, Misuse
    from quorumcache.files.evidence import EVIDENCE_FORMAT
    from quorumcache.files.proof import FORMAT_BYTES_MAX, PROOF_BYTES_MAX, read_proof
    from quorumcache.ops.backup_file import BACKUP_PREFIX, check_readable

    trust = trust_of(cluster, admins)
    try:
        with file.open("rb") as opened:
            data = opened.read(FORMAT_BYTES_MAX)
            check_readable(file, data, is_seekable=opened.seekable())
            if not data.startswith(BACKUP_PREFIX):
                data += opened.read(PROOF_BYTES_MAX)
    except OSError as problem:
        raise Misuse(f"{file}: cannot be read: {problem.strerror}") from None
    if data.startswith(BACKUP_PREFIX):
        if value:
            raise Misuse(f"{file}: is a backup, and --value is for the proof of one value")
        verify_backup(file, trust)
        return
    try:
        proven = read_proof(data, trust)
    except InvalidProof as error:
        if EVIDENCE_FORMAT.encode() in data[:FORMAT_BYTES_MAX]:
            raise InvalidProof(
                f"{file}: is evidence and proves no value. Check it with quorumcache evidence verify"
            ) from None
        raise InvalidProof(f"{file}: {error}") from None
    if proven.rests_on_former_keys:
        say(
            "Warning: this proof rests on the keys of former nodes, with which anybody can back-date a write. Rely on "
            "it only if you had it before these nodes left, or if the cluster still returns the value.",
            err=True,
        )
    if not value:
        _explain(proven, is_trusted=trust is not None)
    if trust is None:
        raise unchecked(file)
    if value:
        write_value(proven.value or b"")


def _explain(proven: ProvenWrite, *, is_trusted: bool) -> None:
    from rich.table import Table

    from quorumcache.cli.formatting import as_text, time_text

    configuration = proven.configuration
    console = console_of(wraps=True)
    if is_trusted:
        console.print(
            "[bold green]Valid.[/bold green] The signatures, hashes and rights in this proof are all in order.\n"
        )
    else:
        console.print("[bold yellow]Unchecked.[/bold yellow] The file makes these claims.\n")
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
    for writer in proven.writers:
        label = "written by" if len(proven.writers) == 1 else "in part by"
        table.add_row(label, f"{escape(writer.name)}  [dim]{writer.key.hex()}[/dim]")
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
    console.print("[dim]The proof does not show whether the value was replaced later.[/dim]")
