"""`quorumcache sim ...`: runs the commands of `python -m sim`."""

import sys
from importlib import import_module
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperCommand

from quorumcache.errors import Misuse


class _PassOn(TyperCommand):
    """Leaves all arguments to the simulator, `--help` too."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.args = args
        return args


sim = typer.Typer(add_completion=False)


@sim.command("sim", cls=_PassOn)
def _simulate(context: typer.Context) -> None:
    """Simulate clusters on virtual time, with faults and lies."""
    sys.path.sort(key=_hides_simulator)  # The processes of --jobs inherit this order.
    try:
        # Import it by name, because this package does not depend on the simulator.
        main = import_module("sim.__main__").main
    except ModuleNotFoundError as missing:
        raise Misuse(f"the simulator needs {missing.name}: pip install 'quorumcache[sim]'") from None
    raise typer.Exit(main(context.args, "quorumcache sim"))


def _hides_simulator(folder: str) -> bool:
    """Return whether a folder has a module of the user's that is also called `sim`."""
    is_ours = Path(folder).resolve() == Path(__file__).resolve().parents[2]
    found = None if is_ours else PathFinder.find_spec("sim", [folder])
    return found is not None and found.has_location
