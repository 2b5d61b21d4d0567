"""`quorumcache demo`: shows a cluster with a lying node under load, and checks every read."""

from typing import Annotated

import typer

from quorumcache.cli.durations import duration_option
from quorumcache.cli.event_loops import run_loop
from quorumcache.cli.output import console_of


def demo(
    seconds: Annotated[float, duration_option(min=3.0, max=3600.0, help="How many seconds the clients work.")] = 15.0,
    seed: int = typer.Option(1, help="The random seed for keys and times to live."),
) -> None:
    """Show a cluster in which one of four nodes lies, while clients read and write. Exit status 1 if any check fails.

    Example: [bold]quorumcache demo[/bold]
    """
    from quorumcache.cli.demo_load import race
    from quorumcache.cli.demo_story import collide

    try:
        clean = run_loop(collide(console_of(wraps=True))) and run_loop(race(console_of(wraps=True), seconds, seed))
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
    if not clean:
        raise typer.Exit(1)
