"""Repeats the runs of a saved table, history or report, and says whether they come out the same."""

from __future__ import annotations  # noqa: TID251

import argparse
import json
import math
import runpy
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from quorumcache.files.paths import expanded_path
from sim.protocol.settings import BadSetting
from sim.study import saved
from sim.study.recipe import Recipe, config_of
from sim.study.sweep import Point, table_of
from sim.study.tables import ADVERSARY_COLUMNS

if TYPE_CHECKING:
    import pandas as pd

_DIFFERENCES_SHOWN_MAX: Final = 10
#: A fresh table has the columns with these beginnings itself, unless they say nothing.
_OF_RUNS: Final = ("config_", "chosen_")


def replay(
    source: Any,
    *,
    code: Iterable[Any] = (),
    anyway: bool = False,
    executor: Any = None,
    jobs: int | None = None,
    progress: bool | None = None,
) -> pd.DataFrame:
    """Repeat the runs of `source`, and return a fresh table. Its column `differs` is empty if a run is the same.

    `source` is a table, a row, a recipe, or the path of a table, history or report. `code` has your own functions and
    classes. The other arguments are those of `sweep`. Raises OtherCode if the code differs from the code that made the
    result, unless `anyway` is set. Raises BadSetting.
    """
    recipes, before = saved.recipes_in(str(source) if isinstance(source, Recipe) else source)
    given = list(code)
    points: dict[str, Point] = {}
    runs = []
    for recipe in recipes:
        name = json.dumps([recipe.code, recipe.settings])
        if name not in points:
            points[name] = Point({}, config_of(recipe, given, anyway=anyway))
        runs.append((points[name], recipe.seed, recipe.plan))
    table = table_of(runs, executor, jobs, progress)
    old_rows = [{}] * len(recipes) if before is None else before.to_dict("records")
    table["differs"] = [
        _differences(old, new) if recipe.digest == new["digest"] else "digest"
        for recipe, old, new in zip(recipes, old_rows, table.to_dict("records"), strict=True)
    ]
    if before is not None:
        lacking = before.columns.difference(table.columns, sort=False)
        own = [name for name in lacking if not (name in ADVERSARY_COLUMNS or str(name).startswith(_OF_RUNS))]
        for at, name in enumerate(own):
            table.insert(at, name, before[name].to_numpy())
    return table


def _differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> str:
    """Return the names of the results that a saved row has wrong. The row may have rounded them."""
    names = list(new)
    results = [name for name in names[: names.index("code")] if name in old and name != "wall_s"]
    return ", ".join(name for name in results if not _is_same(old[name], new[name]))


def _is_same(old: Any, new: Any) -> bool:
    if isinstance(old, str) and isinstance(new, str):
        return old == new
    try:
        old, new = _number_of(old), _number_of(new)
        return math.isclose(old, new, abs_tol=0.0051) or (math.isnan(old) and math.isnan(new))
    except TypeError, ValueError:
        return False


def _number_of(cell: Any) -> float:
    """Return a cell as a number, or NaN if it is empty. CSV does not keep the type of a program's result."""
    text = str(cell).lower()
    return math.nan if text in ("", "none", "<na>") else float({"true": 1, "false": 0}.get(text, cell))


def add_parser(commands: Any) -> None:
    """Add the command to the command line."""
    parser = commands.add_parser(
        "replay",
        help="repeat the runs of a saved table, history or report",
        description="Repeat the runs of a saved result. Exit status 0 if all come out the same, 1 if one differs, 2 if "
        "the code differs or the input is bad.",
    )
    parser.add_argument("source", help="a table (CSV or Parquet), a history, a report, or a recipe")
    parser.add_argument(
        "--code",
        type=expanded_path,
        action="append",
        default=[],
        metavar="FILE",
        help="run this Python file for its functions",
    )
    parser.add_argument("--anyway", action="store_true", help="run even if the code differs")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="how many processes run seeds")
    parser.add_argument("--out", type=expanded_path, metavar="FILE", help="save the fresh table as CSV or Parquet")
    parser.set_defaults(do=_replay)


def _replay(options: argparse.Namespace) -> int:
    if options.out is not None and not options.out.resolve().parent.is_dir():
        raise BadSetting(f"there is no folder {options.out.resolve().parent} to write {options.out.name} to")
    code = [part for file in options.code for part in _defined_in(file)]
    table = replay(options.source, code=code, anyway=options.anyway, jobs=options.jobs)
    other = table[table["differs"] != ""]
    for row in other.head(_DIFFERENCES_SHOWN_MAX).itertuples():
        print(f"run {row.Index + 1}, seed {row.seed}, differs in: {row.differs}")
    violated = int((table["violations"] > 0).sum())
    same = len(table) - len(other)
    print(f"{len(table)} replayed: {same} the same, {len(other)} different; {violated} with a violation")
    if options.out is not None:
        try:
            saved.save_table(table, options.out)
        except OSError as error:
            raise BadSetting(f"{options.out} cannot be written: {error}") from None
    return 1 if len(other) else 0


def _defined_in(file: Path) -> list[Any]:
    """Run a Python file as a module, and return its functions and classes."""
    if not file.is_file():
        raise BadSetting(f"--code {file}: no such file")
    sys.path.insert(0, str(file.resolve().parent))  # It may import its neighbours, as a script does.
    return list(filter(callable, runpy.run_path(str(file), run_name="own_code").values()))
