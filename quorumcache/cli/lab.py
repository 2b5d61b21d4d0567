"""`quorumcache lab`: copies the notebooks out of the package, and starts JupyterLab."""

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Final

import typer

from quorumcache.cli.output import say
from quorumcache.errors import Misuse

_ROOT: Final = Path(__file__).parents[2]
#: The folder of the notebooks in an installed wheel, and in a checkout.
_FOLDERS: Final = (_ROOT / "sim" / "notebooks", _ROOT / "notebooks")
#: The copy of the manual, beside the copies of the notebooks.
_MANUAL: Final = "quorumcache-manual"


def lab(
    directory: Annotated[Path, typer.Argument(help="Where your copies of the notebooks go.")] = Path("quorumcache-lab"),
    start: Annotated[bool, typer.Option("--start/--no-start", help="Start JupyterLab there.")] = True,
) -> None:
    """Copy the notebooks into a directory, and open them in JupyterLab.

    A notebook that is there already stays as it is. Delete it to get a fresh copy. The notebooks link to a copy of
    the manual in `quorumcache-manual`, which is renewed each time.

    Example: [bold]quorumcache lab lessons[/bold]
    """
    notebooks = sorted(next(filter(Path.is_dir, _FOLDERS), _FOLDERS[0]).glob("*.ipynb"))
    if not notebooks:
        raise Misuse(f"{_FOLDERS[0]} has no notebooks: install quorumcache again")
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for notebook in notebooks:
            _copy(notebook, directory / notebook.name)
        manual, ignored = notebooks[0].parents[1] / "docs", shutil.ignore_patterns("_*")
        shutil.copytree(manual, directory / _MANUAL, ignore=ignored, copy_function=shutil.copyfile, dirs_exist_ok=True)
    except OSError as error:
        raise Misuse(
            f"the notebooks cannot be copied to {directory}: {error.strerror or error}. Name another directory"
        ) from None
    say(f"{directory} has the {len(notebooks)} notebooks.")
    if start:
        _start_jupyter(directory, notebooks[0].name)


def _copy(notebook: Path, copy: Path) -> None:
    text = notebook.read_text(encoding="utf-8").replace("](../docs/", f"]({_MANUAL}/")
    if not os.path.lexists(copy):
        copy.write_text(text, encoding="utf-8")
    elif copy.read_text(encoding="utf-8", errors="replace") != text:
        say(f"{copy} differs from the package's, and stays. Delete it to get a fresh copy.", err=True)


def _start_jupyter(directory: Path, first: str) -> None:
    if find_spec("jupyterlab") is None:
        raise Misuse("JupyterLab is missing: pip install 'quorumcache[lab]'")
    # Jupyter refuses to run as root unless it is told to, and containers often have no other user.
    command = [sys.executable, "-m", "jupyterlab", "--allow-root", f"--LabApp.default_url=/lab/tree/{first}"]
    os.chdir(directory)
    if sys.platform == "win32":
        raise typer.Exit(subprocess.call(command))
    sys.stdout.flush()
    os.execv(sys.executable, command)  # Jupyter itself gets Ctrl-C, and asks before it stops.
