"""`quorumcache admin wait`: returns when the next node may be stopped."""

from typing import Annotated, Final, NoReturn

import typer

from quorumcache.cli import exit_codes
from quorumcache.cli.durations import duration_option
from quorumcache.cli.options import ClusterOption, KeyOption, follow_epochs
from quorumcache.cli.output import say
from quorumcache.cli.reading_keys import key_for_reading

#: The time for each node to report its status.
_SURVEY_S: Final = 2.0


def wait(
    cluster: ClusterOption = None,
    ready: Annotated[
        bool, typer.Option("--ready", help="Wait until any one node may be stopped. This is the default.")
    ] = True,
    timeout: Annotated[
        float, duration_option(min=0.1, max=86_400, help="The longest time to wait, in seconds.")
    ] = 600.0,
    key: KeyOption = None,
) -> None:
    """Wait until the next node may be stopped, to restart nodes one after the other.

    A node may be stopped when each group has one more ready node than a quorum. A ready node has recovered, accepts
    writes and compare-and-set, and has the right time and a fast disk. Its clients have connected again. After nodes
    were replaced, the command also names the keys that could not be read while a node is stopped, and waits until you
    have repaired them. Exit status 3 if the time is over before that. The command then names what is not ready.
    Exit status 5 if it has to look for such keys, and may not read them.

    Example: [bold]systemctl restart quorumcache-node@n0 && quorumcache admin wait --ready[/bold]
    """
    import time

    from quorumcache.cli.event_loops import run_loop
    from quorumcache.cli.progress import progress_line
    from quorumcache.cli.status import print_disputed
    from quorumcache.ops.blocked_keys import Disputed, keys_with_lone_orphans
    from quorumcache.ops.examination import DEEP_TIMEOUT_S_MIN
    from quorumcache.ops.readiness import REPORT_S_MIN, shards_given_up, wait_until_ready
    from quorumcache.ops.survey import survey

    def tell(blockers: dict[str, str]) -> None:
        say("Waiting: " + "; ".join(f"{name}: {why}" for name, why in blockers.items()), err=True)

    configuration = follow_epochs(cluster, 2.0)[0].configuration
    reader = key_for_reading(cluster, key)
    end_s = time.monotonic() + timeout

    def give_up() -> NoReturn:
        say(f"Not ready after {timeout:g} s: stop no node now. quorumcache status shows more.", err=True)
        raise typer.Exit(exit_codes.EXIT_UNAVAILABLE)

    told = Disputed()
    left_s = timeout
    search_s = DEEP_TIMEOUT_S_MIN
    while True:
        if left := run_loop(wait_until_ready(configuration, timeout_s=left_s, on_change=tell)):
            tell(left)
            give_up()
        with progress_line() as show:
            show("looking for keys that need all nodes")
            fragile = run_loop(keys_with_lone_orphans(configuration, reader, timeout_s=search_s))
        if fragile != told:
            print_disputed(told := fragile)
        if fragile.is_complete and not fragile.keys:
            break
        if time.monotonic() >= end_s:
            give_up()
        time.sleep(max(0.0, min(REPORT_S_MIN, end_s - time.monotonic())))
        left_s = max(_SURVEY_S, end_s - time.monotonic())
        if not fragile.is_complete:
            search_s = max(DEEP_TIMEOUT_S_MIN, min(4 * search_s, left_s))
    for name, count in shards_given_up(run_loop(survey(configuration, timeout_s=_SURVEY_S))).items():
        say(
            f"Warning: {name} could not recover {count} shards, because too few nodes answered. If you restart a node "
            "without SQLite storage now, older keys of these shards are lost.",
            err=True,
        )
    say("Ready: one node may be stopped.")
