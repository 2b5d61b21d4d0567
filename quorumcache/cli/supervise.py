"""`quorumcache supervise`: runs ops/supervisor.py, and logs its decisions."""

from __future__ import annotations  # noqa: TID251

import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli import exit_codes
from quorumcache.cli.admin.plan import current, show_spares
from quorumcache.cli.admin.spares import PlanOption, plan_path
from quorumcache.cli.durations import duration_option
from quorumcache.cli.event_loops import end_of_service, run_loop
from quorumcache.cli.evidence import convictions_in
from quorumcache.cli.logs import LogFormatOption, service_log
from quorumcache.cli.options import ClusterOption
from quorumcache.cli.output import say
from quorumcache.cli.reading_keys import read_only_key_beside
from quorumcache.cli.service_manager import report_started
from quorumcache.errors import QuorumCacheError

if TYPE_CHECKING:
    from quorumcache.files.evidence import Conviction
    from quorumcache.ops.supervisor import Supervisor

_log = logging.getLogger("quorumcache.supervisor")


def supervise(
    cluster: ClusterOption = None,
    plan: PlanOption = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Say what would happen, and end. Exit status 3 if it could not act.")
    ] = False,
    evidence: Annotated[
        Path | None, typer.Option(help="A directory from quorumcache audit --out. Its convictions count too.")
    ] = None,
    interval: Annotated[
        float, duration_option(min=0.1, max=3600, help="Seconds between two checks of the nodes.")
    ] = 5.0,
    log_format: LogFormatOption = "text",
) -> None:
    """Replace dead or convicted nodes by spares, one at a time, until Ctrl-C or SIGTERM.

    The command can only make the replacements that administrators signed with quorumcache admin sign-spares. It reads
    proofs with keys/read-only.key beside the cluster file. Run only one supervisor for a cluster, and not on the
    machine of a node.

    Example: [bold]quorumcache supervise --cluster my-cluster --dry-run[/bold]
    """
    from quorumcache.ops.supervisor import Supervisor

    def convictions() -> list[Conviction]:
        return [] if evidence is None else convictions_in(evidence)

    with service_log(log_format):
        file, trusted = current(cluster)
        plan = plan_path(file, plan)
        supervisor = Supervisor(trusted, plan, key := read_only_key_beside(file))
        if key is None and not trusted.rights_table.reading_is_open:
            _log.warning(
                "without keys/read-only.key beside the cluster file, nodes hide the proofs of namespaces that need a "
                "key to read. So a convicted node may stay in the cluster",
                extra={"event": "no_key"},
            )
        signed, known = supervisor.read_plan(), convictions()  # Wrong files end the command at once.
        if not dry_run:
            _log.info("%s: %s", plan, "; ".join(signed.plan.describe()), extra={"event": "started"})
            run_loop(_run(supervisor, convictions, interval))
            return
        show_spares(signed.plan, plan)
        decision = run_loop(supervisor.look(known))
        say(f"\nEpoch {supervisor.configuration.epoch}: {decision.text}\nThis dry run changed nothing.")
        if decision.is_blocked:
            raise typer.Exit(exit_codes.EXIT_UNAVAILABLE)


async def _run(supervisor: Supervisor, convictions: Callable[[], list[Conviction]], interval_s: float) -> None:
    end = end_of_service()
    said = ""
    report_started()
    while not end.is_set():
        try:
            event, text = await _step(supervisor, convictions())
        except QuorumCacheError as problem:
            event, text = "blocked", str(problem)
        if text != said:
            _log.log(logging.INFO if event == "watching" else logging.WARNING, "%s", text, extra={"event": event})
            said = text
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(end.wait(), interval_s)


async def _step(supervisor: Supervisor, convictions: list[Conviction]) -> tuple[str, str]:
    """Look at the cluster once and act. Return the event and the text for the log."""
    decision = await supervisor.look(convictions)
    if not decision.replace:
        return "blocked" if decision.is_blocked else "watching", decision.text
    await supervisor.replace(decision.replace)
    return "replaced", f"{decision.text}. Done: epoch {supervisor.configuration.epoch} has begun"
