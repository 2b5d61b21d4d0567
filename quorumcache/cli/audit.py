"""`quorumcache audit`: collects proofs of misbehaviour from the nodes of a cluster, and looks for more."""

from __future__ import annotations  # noqa: TID251

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli import exit_codes
from quorumcache.cli.durations import duration_option
from quorumcache.cli.options import ClusterOption, KeyOption, bytes_of, cluster_path, follow_epochs
from quorumcache.cli.output import console_of, escape, say
from quorumcache.cli.reading_keys import key_for_reading
from quorumcache.errors import InvalidProof, Misuse, PermissionDenied, Unavailable

if TYPE_CHECKING:
    from quorumcache.core.config import Configuration, SignedConfiguration
    from quorumcache.ops.audit import Findings, Memory

AUDITED_KEYS_MAX = 1000


def audit(
    cluster: ClusterOption = None,
    key_file: KeyOption = None,
    out: Annotated[
        Path | None, typer.Option(help="The directory for evidence files. It is created if necessary.")
    ] = None,
    probe: Annotated[
        bool,
        typer.Option(
            "--probe",
            help="Offer each node two contradictory headers of a convicted writer. A node that promises both is "
            "convicted too.",
        ),
    ] = False,
    keys: Annotated[
        list[str] | None,
        typer.Option(
            "--signed",
            help="Ask each node twice for a signed answer about NAMESPACE/KEY, to catch nodes that contradict "
            "themselves. Repeat for more keys.",
        ),
    ] = None,
    memory: Annotated[
        Path | None,
        typer.Option(help="A file that keeps the nodes' signed answers. The next audit checks new ones against them."),
    ] = None,
    timeout: Annotated[float, duration_option(min=0.1, max=600, help="Seconds to wait for each answer.")] = 5.0,
) -> None:
    """Ask all nodes for proofs of misbehaviour, and verify them.

    A proof consists of two signatures that no correct node or writer ever makes. So you need not trust the node that
    sent it, and anybody can check its file with quorumcache evidence verify. Exit status 6 if a convicted writer or
    node is still in the cluster and not revoked. Otherwise 3 if more than f nodes of a group could not be asked, and
    5 if the key may not read some namespace, because nodes then leave out its proofs.

    Example: [bold]quorumcache audit --cluster my-cluster --probe --out evidence[/bold]
    """
    from quorumcache.cli.event_loops import run_loop
    from quorumcache.files.evidence import AnswerCodec
    from quorumcache.files.founding import cluster_file_of
    from quorumcache.files.key_files import read_key_file
    from quorumcache.files.signing import history_beside
    from quorumcache.ops.audit import Auditor

    key = read_key_file(key_file) if key_file is not None else key_for_reading(cluster, None)
    history = [*follow_epochs(cluster, timeout), *history_beside(cluster_file_of(cluster_path(cluster)))]
    configuration = history[0].configuration
    slots = [_slot_in(configuration, text) for text in keys or ()]
    if len(slots) > AUDITED_KEYS_MAX:
        raise Misuse(f"at most {AUDITED_KEYS_MAX} keys in one audit, not {len(slots)}")
    recollection = AnswerCodec(configuration)
    remembered: Memory = recollection.load(_read(memory)) if memory is not None and memory.exists() else {}
    auditor = Auditor(configuration, key, timeout_s=timeout, memory=remembered)
    findings = run_loop(auditor.run(slots, probe=probe))
    if memory is not None:
        _write(memory, recollection.dump(remembered))
    _print([each.configuration for each in history], findings)
    if out is not None:
        _write_all(out, history, findings)
    if any(_remedy(configuration, verdict.key) for verdict, _ in findings.proofs):
        raise typer.Exit(exit_codes.EXIT_PEER)
    if not findings.is_complete(configuration):
        raise Unavailable(
            f"the audit is incomplete: {len(findings.silent)} of {len(configuration.nodes)} nodes could not be asked, "
            f"and it needs {configuration.q} nodes of every group"
        )
    if findings.unreadable:
        raise PermissionDenied(
            f"the audit is incomplete: it may not read {', '.join(findings.unreadable)}, and nodes show no proofs "
            "about such keys. Give it a --key that reads all namespaces"
        )


def _slot_in(configuration: Configuration, text: str) -> bytes:
    from quorumcache.core.model import KEY_BYTES_MAX, slot_of

    namespace, slash, key = bytes_of(text).partition(b"/")
    if not slash or configuration.namespace(namespace) is None:
        names = ", ".join(info.name for info in configuration.namespaces)
        raise Misuse(f"{text!r} is not NAMESPACE/KEY with a namespace of this cluster, which has {names}")
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise Misuse(f"a key has 1 to {KEY_BYTES_MAX} bytes, that of {text!r} has {len(key)}")
    return slot_of(namespace, key)


def _read(path: Path) -> bytes:
    from quorumcache.wire.codec import PAYLOAD_BYTES_MAX

    try:
        with path.open("rb") as opened:
            return opened.read(PAYLOAD_BYTES_MAX + 1)
    except OSError as problem:
        raise Misuse(f"{path}: cannot be read: {problem.strerror}") from None


def _write(path: Path, data: bytes) -> None:
    try:
        path.write_bytes(data)
    except OSError as problem:
        raise Misuse(f"{path}: cannot be written: {problem.strerror}") from None


def _write_all(out: Path, history: list[SignedConfiguration], findings: Findings) -> None:
    from quorumcache.files.evidence import check_evidence, make_evidence

    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as problem:
        raise Misuse(f"{out}: cannot be made: {problem.strerror}") from None
    by_digest = {signed.configuration.digest: signed for signed in history}
    for verdict, proof in findings.proofs:
        signed = by_digest.get(proof.configuration)
        if signed is None:
            say(
                f"not written: the evidence against {verdict.key.hex()[:16]} is from an epoch before "
                f"{history[0].configuration.epoch}. Put that earlier epoch's cluster-epoch-N.toml beside the cluster "
                "file, and repeat the audit",
                err=True,
            )
            continue
        try:
            data = make_evidence(proof, signed)
        except InvalidProof as error:
            raise Misuse(f"an evidence file cannot be made with this cluster file: {error}") from None
        path = out / check_evidence(data).file_name
        _write(path, data)
        say(f"written: {path}")


def _remedy(configuration: Configuration, key: bytes) -> str:
    """Return the command that removes a convicted key, or an empty string if it is already revoked or removed."""
    for writer in configuration.writers:
        if writer.key == key and writer.status != "revoked":
            return f"Next: quorumcache admin revoke-writer {writer.name}"
    node = configuration.node_by_key(key)
    return "" if node is None else f"Next: quorumcache admin replace-node {node.name}, with a new key"


def _print(history: list[Configuration], findings: Findings) -> None:
    from quorumcache.files.evidence import name_of

    console = console_of()
    configuration = history[0]
    for verdict, proof in findings.proofs:
        of_then = next((each for each in history if each.digest == proof.configuration), configuration)
        name = escape(name_of(of_then, verdict))
        console.print(f"[bold red]{verdict.role} {name}[/bold red] {escape(verdict.offence)}")
        console.print(f"  [dim]{verdict.key.hex()}[/dim]")
        remedy = _remedy(configuration, verdict.key) or "It can do no further harm. You need not do anything."
        console.print(f"  {escape(remedy)}")
    if not (findings.proofs or findings.unreadable) and findings.is_complete(configuration):
        console.print("No node or writer is convicted.")
        console.print("False answers to reads leave no proof. To look for them: quorumcache status --deep")
    for node in findings.silent:
        console.print(f"[yellow]{escape(configuration.nodes[node].name)}[/yellow] did not send its proofs.")
    for trouble in findings.troubles:
        console.print(f"[yellow]{escape(trouble)}[/yellow]")
