"""`quorumcache admin withdraw`: lets administrators give up a draft that some of them have signed.

They need this if they signed different drafts, so that none gets enough signatures. core/proofs/withdrawals.py has the
rules.
"""

from __future__ import annotations  # noqa: TID251

import shlex
import string
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.admin.plan import current, short, show_plan, show_spares
from quorumcache.cli.admin.records import SignedOption, record_at
from quorumcache.cli.options import ClusterOption
from quorumcache.cli.output import console_of, escape
from quorumcache.errors import ConfigurationError, Misuse

if TYPE_CHECKING:
    from quorumcache.core.config import SignedConfiguration
    from quorumcache.files.withdrawals import Withdrawals


def next_commands(draft: bytes, cluster_file: Path, key: Path, noted: Path | None, withdrawals: Withdrawals) -> str:
    """Return the commands that help an administrator who signed a draft and wants to sign another."""
    command = f"quorumcache admin withdraw {draft.hex()} --cluster"
    own = f"{command} {shlex.quote(str(cluster_file))} --key {shlex.quote(str(key))} --deleted"
    own += f" --signed {shlex.quote(str(noted))}" if noted is not None else ""
    text = (
        "Complete that draft, and correct it in the epoch after it. Or withdraw it:\n"
        f"- If it was never applied, and nobody else has it with this key's signature:\n  {own}"
    )
    if withdrawals.after.admins_needed == 1:
        return text
    by = withdrawals.by(draft)
    more = f"{withdrawals.lacking(draft)} {'more ' if by else ''}of the other administrators"
    return (
        f"{text}\n- Otherwise {more}, who did not sign it, run:\n"
        f"  {command} CLUSTER_FILE --key ADMIN_KEY_FILE\n"
        f"  and send you the file that this writes. Put it into {cluster_file.parent}"
    )


def signed_another(
    draft: bytes, cluster_file: Path, key: Path, noted: Path | None, withdrawals: Withdrawals
) -> ConfigurationError:
    """Return the error for a key that cannot sign, because it signed `draft`."""
    return ConfigurationError(
        f"nothing was signed: this key already signed another successor of epoch {withdrawals.after.epoch}, "
        f"{draft.hex()}. {next_commands(draft, cluster_file, key, noted, withdrawals)}\n"
        "If the signed draft is a plan of spares, first delete the supervisor's spares.json. Then repeat this command."
    )


def _delete_plans(files: Iterable[Path], digest: bytes) -> None:
    """Delete the files that have the plan of spares with this digest."""
    from quorumcache.files.spares import read_plan

    for file in files:
        try:
            if file.exists() and read_plan(file).plan.digest == digest:
                file.unlink()
        except OSError as problem:
            raise ConfigurationError(f"{file}: cannot be deleted: {problem.strerror}.") from None


def _warn_of_deadlock(withdrawals: Withdrawals, draft: bytes, admin: bytes) -> None:
    """Warn if the withdrawal of `admin` would not end the draft."""
    more = withdrawals.lacking(draft) - 1
    if more > 0 and admin not in withdrawals.by(draft):
        console_of().print(
            f"  [yellow]Warning:[/yellow] the draft ends only after {more} more withdrawal(s), and your signature can "
            "no longer complete it. If another administrator stays silent, it may be neither completed nor ended. Its "
            "signers can then sign no other change. So first agree who else withdraws it"
        )


def withdraw(
    key: Annotated[Path, typer.Option("--key", "-k", help="An administrator's key file.", show_default=False)],
    draft: Annotated[
        str | None,
        typer.Argument(help="A draft, a plan of spares, or the digest of one. Default: next.toml beside cluster.toml."),
    ] = None,
    cluster: ClusterOption = None,
    deleted: Annotated[
        bool,
        typer.Option(
            "--deleted",
            help="Withdraw a draft that this key signed. Only if it was never applied, and nobody has a copy with the "
            "signature.",
        ),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    noted: SignedOption = None,
) -> None:
    """Withdraw a draft: this key will never sign it. Administrators who signed it can then sign another.

    Use this if administrators signed different drafts, so that none can get enough signatures:

    1. Agree on one draft. Each other draft has to be withdrawn by administrators who did not sign it. The command says
    how many more withdrawals that takes.

    2. Each withdrawal is a file beside cluster.toml, withdrawn-....txt. Send it to the administrators who signed that
    draft. They put it beside their cluster.toml.

    3. They sign the draft that you agreed on.

    An administrator who signed a draft and gave it to nobody can withdraw it alone, with --deleted. The command removes
    the signature from the draft and from its copies beside cluster.toml. Delete all other copies first. If one is left,
    two drafts may get enough signatures, and if both are applied at once, the cluster stops permanently.

    Example: [bold]quorumcache admin withdraw bobs-draft.toml --cluster my-cluster --key admin.key[/bold]
    """

    from quorumcache.core.config import SignedConfiguration
    from quorumcache.files.key_files import read_key_file
    from quorumcache.files.signing import drafts_beside, notes_of, read_draft, write_draft
    from quorumcache.files.signing import withdraw as withdraw_draft
    from quorumcache.files.spares import read_plan
    from quorumcache.files.withdrawals import Withdrawals, write_withdrawal

    record = record_at(key, noted)
    file, config = current(cluster)
    copies: dict[Path, SignedConfiguration] = drafts_beside(file, config)
    plans = [file.with_name("spares.json")]
    if draft is not None and len(draft) == 64 and not set(draft) - set(string.hexdigits):
        digest = bytes.fromhex(draft)
    elif draft is not None and draft.endswith(".json"):
        plan = read_plan(Path(draft)).plan
        show_spares(plan, Path(draft))
        digest = plan.digest
        plans = [*plans, Path(draft)]
    else:
        named = file.with_name("next.toml") if draft is None else Path(draft)
        copies = {named: read_draft(named), **copies}
        digest = copies[named].configuration.digest
    copies = {path: copy for path, copy in copies.items() if copy.configuration.digest == digest}
    for path, copy in list(copies.items())[:1]:
        show_plan(copy, config, path, file)
    secret = read_key_file(key, role="admin")
    notes = notes_of(record, secret.public, config)
    has_signed = digest in notes.signed and digest not in notes.withdrawn
    if has_signed and not deleted:
        ways = next_commands(digest, file, key, noted, Withdrawals(file, config))
        raise ConfigurationError(f"this key signed the draft {digest.hex()[:16]}. {ways}")
    if not has_signed:
        _warn_of_deadlock(Withdrawals(file, config), digest, secret.public)
    question = "This key can then never sign the draft. This cannot be undone. Withdraw it?"
    if has_signed:
        question = (
            "Was the draft never applied, and has everybody deleted all copies with this key's signature? "
            f"(The signature is now removed from the copies in {file.parent}.) Withdraw it?"
        )
    if not yes and not typer.confirm(question):
        raise Misuse("nothing was withdrawn")
    if has_signed:
        for path, copy in copies.items():
            rest = tuple(x for x in copy.signatures if x[0] != secret.public)
            write_draft(path, SignedConfiguration(copy.configuration, rest))
    if deleted:
        _delete_plans(plans, digest)
    withdrawal = withdraw_draft(digest, config, secret, record, is_deleted=deleted)
    written = write_withdrawal(file, withdrawal)
    withdrawals = Withdrawals(file, config)
    lacking = withdrawals.lacking(digest)
    console = console_of()
    console.print(f"\nWithdrawn by {short(config, withdrawals.by(digest))}: {escape(str(written))}")
    if lacking:
        who = "another signer (with --deleted), or an administrator" if has_signed else "another administrator"
        console.print(
            f"  after {lacking} more withdrawal(s) it can never be completed. "
            f"Next: {who} who did not sign it withdraws it too"
        )
    else:
        console.print(
            "  it can never be completed. Administrators who signed it may sign another: quorumcache admin sign DRAFT"
        )
    if len(config.admins) > 1:
        console.print(
            "  Send the files withdrawn-*.txt to the administrators who signed it. They belong beside cluster.toml"
        )
