"""`quorumcache evidence`: checks an evidence file without any node, and says who is convicted and why."""

from __future__ import annotations  # noqa: TID251

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.output import console_of, escape, say
from quorumcache.cli.trust import AdminsOption, TrustedClusterOption, trust_of, unchecked
from quorumcache.errors import InvalidProof, Misuse

if TYPE_CHECKING:
    from quorumcache.files.evidence import Conviction
    from quorumcache.files.trust import Trust


class Action(StrEnum):
    """The things that the command can do with an evidence file."""

    show = "show"
    verify = "verify"


def evidence(
    action: Annotated[Action, typer.Argument(help="verify: check it. show: check it, and explain it.")],
    file: Annotated[Path, typer.Argument(help="An evidence file, as made by audit --out.")],
    cluster: TrustedClusterOption = None,
    admins: AdminsOption = None,
) -> None:
    """Check a proof that a writer or a node misbehaved. This asks no node.

    You can give the file to anybody. It has the signed configuration, and two signatures that contradict each other.
    Exit status 0 if it convicts a writer or node, 7 if it does not, and 2 without --cluster or --admin.

    Example: [bold]quorumcache evidence show evidence/node-n2-doublegrant-1f2e3d4c.evidence -c my-cluster[/bold]
    """

    trust = trust_of(cluster, admins)
    conviction = _read(file, trust)
    if action is Action.verify:
        say(f"{conviction.role} {conviction.name} ({conviction.key.hex()}) {conviction.offence}")
    else:
        _explain(conviction)
    if trust is None:
        raise unchecked(file)


def convictions_in(directory: Path) -> list[Conviction]:
    """Verify all evidence files in a directory, and return their contents. Raises Misuse and InvalidProof."""
    if not directory.is_dir():
        raise Misuse(f"{directory}: no such directory. quorumcache audit --out creates it")
    return [_read(file, None) for file in sorted(directory.glob("*.evidence"))]


def _read(file: Path, trust: Trust | None) -> Conviction:
    from quorumcache.files.evidence import EVIDENCE_BYTES_MAX, check_evidence
    from quorumcache.files.proof import FORMAT_BYTES_MAX, PROOF_PREFIX

    try:
        with file.open("rb") as opened:
            data = opened.read(EVIDENCE_BYTES_MAX + 1)
    except OSError as problem:
        raise Misuse(f"{file}: cannot be read: {problem.strerror}") from None
    try:
        return check_evidence(data, trust)
    except InvalidProof as error:
        if PROOF_PREFIX.encode() in data[:FORMAT_BYTES_MAX]:
            raise InvalidProof(f"{file}: proves a value, and convicts nobody: quorumcache verify checks it") from None
        raise InvalidProof(f"{file}: {error}") from None


def _explain(conviction: Conviction) -> None:
    from rich.table import Table

    from quorumcache.cli.formatting import as_text, time_text
    from quorumcache.core.model import stamp_parts
    from quorumcache.files.evidence import is_retraction, signed_headers

    console = console_of(wraps=True)
    name = f"{conviction.role} {escape(conviction.name)}"
    console.print(f"[bold red]{name}[/bold red] {escape(conviction.offence)}.\n")
    table = Table(show_header=False, box=None, padding=(0, 2, 0, 2))
    table.add_column(style="dim")
    table.add_column(overflow="fold")
    table.add_row("cluster", f"{escape(conviction.configuration.cluster_id)}, epoch {conviction.configuration.epoch}")
    table.add_row("its key", conviction.key.hex())
    table.add_row("in", f"{escape(as_text(conviction.slot_key))} of namespace {escape(conviction.namespace)}")
    if conviction.field:
        table.add_row("field", escape(as_text(conviction.field)))
    if conviction.stamp:
        time_us, _, nonce = stamp_parts(conviction.stamp)
        table.add_row("under stamp", f"{time_text(time_us)}, nonce {nonce:016x}")
    words = ("signed first", "then") if is_retraction(conviction.proof) else ("signed one", "and another")
    for word, header in zip(words, signed_headers(conviction.proof), strict=True):
        table.add_row(word, _header_text(header))
    for admin in conviction.admins:
        table.add_row("administrator", f"[dim]{admin.hex()}[/dim]")
    console.print(table)
    console.print(
        "\nNo correct writer or node ever signs both, whatever it receives (§16 of the protocol). So the "
        "owner of this key lies, or somebody else has the key too"
        + ("." if conviction.role == "writer" else ", or the node's clock was set back during a restart.")
    )


def _header_text(raw: bytes) -> str:
    from quorumcache.cli.formatting import time_text
    from quorumcache.core.model import DELETE, parse_header

    if not raw:
        return "that it has no entry"
    header = parse_header(raw)
    what = "a deletion" if header.kind == DELETE else f"a value of {header.size} bytes"
    return f"{what} of {time_text(header.time_us)}, digest {header.digest.hex()[:32]}"
