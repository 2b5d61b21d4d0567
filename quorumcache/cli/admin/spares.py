"""`quorumcache admin sign-spares`: makes and signs the plan that `quorumcache supervise` follows."""

from __future__ import annotations  # noqa: TID251

import os
import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from quorumcache.cli.admin.anchor import warn_without_anchor
from quorumcache.cli.admin.plan import current, show_spares
from quorumcache.cli.admin.records import SignedOption, record_at
from quorumcache.cli.admin.withdraw import signed_another
from quorumcache.cli.durations import duration_option
from quorumcache.cli.options import ClusterOption, names_in
from quorumcache.cli.output import say
from quorumcache.errors import Misuse

if TYPE_CHECKING:
    from quorumcache.core.config import Configuration
    from quorumcache.core.config.spares import SparePlan

PlanOption: TypeAlias = Annotated[
    Path | None, typer.Option("--plan", help="The plan of spares. Default: spares.json beside cluster.toml.")
]
_DOWN_S_DEFAULT: Final = 300


def plan_path(cluster_file: Path, plan: Path | None) -> Path:
    """Return the plan's file: the one that the user named, or the default."""
    if plan is not None and plan.suffix != ".json":
        raise Misuse(f"--plan {plan}: the name has to end in .json")
    return plan or cluster_file.with_name("spares.json")


def sign_spares(
    key: Annotated[Path, typer.Option("--key", "-k", help="An administrator's key file.", show_default=False)],
    spares: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PUBLIC_KEY@HOST:PORT]...", help="Up to 3 spares. Without any, sign the existing plan."
        ),
    ] = None,
    down_for: Annotated[
        int | None,
        duration_option(
            is_whole=True,
            min=1,
            help=f"Seconds without an answer until a node is replaced. Default: {_DOWN_S_DEFAULT}.",
        ),
    ] = None,
    only: Annotated[
        list[str] | None, typer.Option(metavar="NODE,...", help="The nodes that may be replaced. Default: all.")
    ] = None,
    plan: PlanOption = None,
    cluster: ClusterOption = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    noted: SignedOption = None,
) -> None:
    """Allow quorumcache supervise to replace dead or convicted nodes by these spares.

    The first administrator names the spares. The others sign the same file without naming any. Keep the file as secret
    as a key. Before any other change of the cluster, take the plan back with quorumcache admin withdraw.

    Example: [bold]quorumcache admin sign-spares PUBLIC_KEY@10.0.0.9:7411 --key admin.key[/bold]
    """
    from quorumcache.core.config.parties import parties_in
    from quorumcache.core.proofs.withdrawals import SignedAnother
    from quorumcache.files.key_files import read_key_file
    from quorumcache.files.spares import SignedPlan, read_plan, sign_plan, write_plan
    from quorumcache.files.withdrawals import Withdrawals

    if not spares and (only or down_for):
        raise Misuse("--only and --down-for belong to a new plan: name its spares too")
    record = record_at(key, noted)
    file, config = current(cluster)
    warn_without_anchor(file, config)
    plan = plan_path(file, plan)
    wanted = _plan_of(config, spares, names_in(only), down_for or _DOWN_S_DEFAULT) if spares else None
    signed = SignedPlan(wanted) if wanted and not plan.exists() else read_plan(plan)
    if wanted and replace(wanted, salt=signed.plan.salt) != signed.plan:
        if config in signed.plan.successors or config.epoch <= signed.plan.first.epoch:
            command = shlex.join(["quorumcache", "admin", "withdraw", str(plan)])
            raise Misuse(f"{plan} has another plan. Take it back first: {command}")
        signed = SignedPlan(wanted)  # The plan in the file does not cover the cluster's present epoch.
    if signed.plan.first != config:
        raise Misuse(f"{plan} was made for a configuration of epoch {signed.plan.first.epoch}, but {file} has another")
    show_spares(signed.plan, plan)
    say("\n".join(f"  {line}" for line in signed.plan.in_full()))
    if parties_in(config):
        say(
            "  Warning: whoever holds the complete plan can replace any of these nodes by a spare, also a healthy one, "
            "or stop the cluster for good. The last signer holds it. Sign only if you trust that party with this",
            fg="yellow",
        )
    secret = read_key_file(key, role="admin")
    if not yes and not typer.confirm("Sign it?"):
        raise Misuse("nothing was signed")
    withdrawals = Withdrawals(file, config)
    try:
        signed = sign_plan(signed, secret, record, withdrawals.is_withdrawn)
    except SignedAnother as problem:
        raise signed_another(problem.draft, file, key, noted, withdrawals) from None
    write_plan(plan, signed)
    say(f"\nSigned by {secret.public.hex()[:16]}. Keep {plan} as secret as a key: move it, and leave no copy.")
    if count := signed.missing_count:
        say(f"Next, {count} more administrator(s): quorumcache admin sign-spares --key ADMIN_KEY_FILE")
    else:
        command = shlex.join(["quorumcache", "supervise", "--cluster", str(file), "--plan", str(plan), "--dry-run"])
        say(f"Next: {command}")


def _plan_of(config: Configuration, texts: list[str], only: list[str], down_s: int) -> SparePlan:
    from quorumcache.core.config.spares import Spare, SparePlan

    spares = []
    for text in texts:
        found = re.fullmatch(r"([0-9a-fA-F]{64})@(.+)", text)
        if found is None:
            raise Misuse("a spare is PUBLIC_KEY@HOST:PORT, with the 64 hex digits that quorumcache keygen prints")
        spares.append(Spare(bytes.fromhex(found[1]), found[2]))
    names = dict.fromkeys(only or [node.name for node in config.nodes])
    return SparePlan(config, tuple(spares), tuple(names), down_s, os.urandom(16))
