"""Saves tables as CSV or Parquet, reads them back, and finds the recipes in tables, histories and reports."""

from __future__ import annotations  # noqa: TID251

import csv
import html
import io
import json
import re
from collections.abc import Iterable
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from quorumcache.files.paths import expanded_path
from quorumcache.files.text_file import NotText, read_text
from sim.protocol.settings import BadSetting
from sim.study import tables
from sim.study.recipe import Recipe, parse_recipe

if TYPE_CHECKING:
    import pandas as pd

SAVED_CHARS_MAX: Final = 1 << 29
#: These columns hold text, even if it looks like a number.
_TEXT_COLUMNS: Final = (
    *("recipe", "code", "digest", "violated", "version_python"),
    *("namespace", "key", "field", "value", "stamp", "writer", "writer_name"),
)
_IN_REPORT: Final = re.compile(r'<template class="recipe">(.*?)</template>')
#: A number with one of these marks before its decimals. The other mark, a space or an apostrophe may group its digits.
_NUMBERS: Final = {
    mark: rf"-?(?:\d+|[1-9]\d?\d?(?:[{other} '’{chr(0xA0)}{chr(0x202F)}]\d\d\d)+)(?:[{mark}]\d+)?(?:[eE][-+]?\d+)?"
    for mark, other in (".,", ",.")
}
#: A spreadsheet may run text that begins like this as a formula. An apostrophe before the text prevents that.
_FORMULA: Final = re.compile(r"'*[-+=@\s]")
_NO_RECIPE: Final = (
    "has no recipe. Tables of sim.sweep have the column `recipe`: keep it when you save one. Save the tables of a "
    "single run with sim.save_table"
)


def save_table(table: pd.DataFrame, path: str | PathLike[str]) -> None:
    """Write a table as Parquet if `path` ends in .parquet, and otherwise as CSV. Raises OSError.

    The table of a single run gets the column `recipe`, with the recipe in its first row. In CSV, text that looks
    like a formula gets an apostrophe in front, which `read_table` removes.
    """
    if "recipe" not in table.columns and "recipe" in table.attrs:
        table = table.assign(recipe=[table.attrs["recipe"], *[""] * len(table)][: len(table)])
    has_index = any(table.index.names)
    if Path(path).suffix.lower() == ".parquet":
        table.to_parquet(path, index=has_index)
    else:
        table = table.rename(index=_as_text, columns=_as_text)
        for at, kind in enumerate(table.dtypes):
            if kind.kind in "OU":
                table.isetitem(at, table.iloc[:, at].astype(object).map(_as_text))
        text = table.to_csv(index=has_index)
        if "\r" in text:  # The writer quotes only the characters of its own line ends.
            text = table.to_csv(index=has_index, lineterminator="\r\n")
        # A Byzantine node can put zero bytes into keys, and readers of CSV refuse these.
        expanded_path(path).write_text(text.replace("\0", "\\x00"), encoding="utf-8", newline="")


def _as_text(cell: object) -> object:
    return f"'{cell}" if isinstance(cell, str) and _FORMULA.match(cell) else cell


def _as_saved(cell: str) -> str:
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell


def read_table(path: str | PathLike[str]) -> pd.DataFrame:
    """Return the table in a CSV or Parquet file, also if a spreadsheet has saved it. Raises BadSetting."""
    file = expanded_path(path)
    return _parquet(file) if _is_parquet(file) else _csv(_text_of(file), file)


def recipes_in(source: Any) -> tuple[list[Recipe], pd.DataFrame | None]:
    """Return the recipes in a table, a row, a file or a recipe's text. Raises BadSetting.

    If the source has a row for each run, these rows are returned too.
    """
    if isinstance(source, str) and source.lstrip().startswith("{"):
        return [parse_recipe(source, "the argument")], None
    if hasattr(source, "to_frame"):
        return _in_table(source.to_frame().T, "the row")
    if hasattr(source, "columns"):
        return _in_table(source, "the table")
    if not isinstance(source, str | PathLike):
        raise BadSetting(f"{source!r:.80} is neither a table, a row, a file nor a recipe")
    file = expanded_path(source)
    if _is_parquet(file):
        return _in_table(_parquet(file), str(file))
    text = _text_of(file).lstrip()
    if text.startswith("<"):
        return _parsed(map(html.unescape, _IN_REPORT.findall(text)), str(file)), None
    if text.startswith(("{", ";")):
        return [_in_history(text, str(file))], None
    return _in_table(_csv(text, file), str(file))


def _in_history(text: str, where: str) -> Recipe:
    """Return the recipe of a history in any of its forms. The form for Elle has it in a comment."""
    try:
        first, _ = json.JSONDecoder().raw_decode(text.lstrip("; "))
    except (ValueError, RecursionError) as problem:
        raise BadSetting(f"{where}: not valid JSON: {problem}") from None
    if not isinstance(first, dict) or not ("recipe" in first or "settings" in first):
        raise BadSetting(f"{where} {_NO_RECIPE}")
    return parse_recipe(json.dumps(first.get("recipe", first)), where)


def _in_table(table: pd.DataFrame, where: str) -> tuple[list[Recipe], pd.DataFrame | None]:
    if "recipe" not in table.columns:
        return _parsed([table.attrs["recipe"]] if "recipe" in table.attrs else [], where), None
    texts = [str(text) for text in table["recipe"].fillna("")]
    if {"start_us", "sent_us", "time_us"}.intersection(table.columns):
        return _parsed(filter(None, texts), where), None  # The rows are events of single runs.
    if "" in texts:
        raise BadSetting(f"{where}: row {texts.index('') + 1} has no recipe. Remove rows that are no runs")
    return _parsed(texts, where), table


def _parsed(texts: Iterable[str], where: str) -> list[Recipe]:
    recipes = [parse_recipe(text, f"{where}, run {number}") for number, text in enumerate(texts, 1)]
    if not recipes:
        raise BadSetting(f"{where} {_NO_RECIPE}")
    return recipes


def _is_parquet(file: Path) -> bool:
    try:
        if not file.is_file():
            return False  # A pipe can be read only once.
        with file.open("rb") as opened:
            return opened.read(4) == b"PAR1"
    except (OSError, ValueError) as problem:
        raise BadSetting(f"{file!s:.200}: cannot be read: {problem}") from None


def _text_of(file: Path) -> str:
    try:
        # `read_text` reserves memory for the most that it may read.
        return read_text(file, min(file.stat().st_size or 1 << 24, SAVED_CHARS_MAX), keeps_line_ends=True)
    except FileNotFoundError:
        raise BadSetting(f"{file}: no such file") from None
    except (OSError, NotText) as problem:
        raise BadSetting(f"{file}: cannot be read as CSV, Parquet, a history or a report: {problem}") from None


def _parquet(file: Path) -> pd.DataFrame:
    try:
        return tables.pandas().read_parquet(file)
    except ImportError:
        raise BadSetting("Parquet files need pyarrow: pip install 'quorumcache[sim]'") from None
    except (OSError, ValueError) as problem:
        raise BadSetting(f"{file}: not a valid Parquet file: {problem}") from None


def _csv(text: str, file: Path) -> pd.DataFrame:
    pd = tables.pandas()
    text = re.sub(r'("[^"]*")|\r\n?', lambda found: found[1] or "\n", text)  # A quoted cell keeps its line ends.
    lines = re.sub(r"\A\s*sep=.\n", "", text).strip("\n")
    separator = max(",;\t", key=lines.partition("\n")[0].count)
    try:
        table = pd.read_csv(io.StringIO(lines), sep=separator, dtype=str, keep_default_na=False, skipinitialspace=True)
    except (ValueError, csv.Error) as problem:
        raise BadSetting(f"{file}: not a valid CSV file: {problem}") from None
    if not isinstance(table.index, pd.RangeIndex):
        raise BadSetting(f"{file}: not a valid CSV file: its rows have more cells than its first line has names")
    table = table.fillna("").map(_as_saved).rename(columns=lambda name: _as_saved(name.strip()))
    table = table.loc[(table != "").any(axis=1), ~table.columns.str.startswith("Unnamed: ")].reset_index(drop=True)
    figures = table.columns.difference(_TEXT_COLUMNS)
    if {"digest", "value"} <= set(table.columns):  # In a table of runs, `value` is a program's result.
        figures = figures.union(["value"])
    mark = _decimal_mark(table[figures], separator)
    for name in figures:
        table[name] = _typed_column(table[name], mark)
    return table


def _decimal_mark(figures: pd.DataFrame, separator: str) -> str:
    """Return the mark before decimals with which more cells are numbers. A cell such as 1,234 fits both marks."""
    counts = {
        mark: sum(cells.str.fullmatch(number).sum() for _, cells in figures.items())
        for mark, number in _NUMBERS.items()
    }
    if counts["."] != counts[","]:
        return max(counts, key=counts.__getitem__)
    has_commas = any(cells.str.fullmatch(r"-?\d+,\d+").any() for _, cells in figures.items())
    return "," if has_commas and separator != "," else "."


def _typed_column(column: pd.Series, mark: str) -> pd.Series:
    """Return a column of text as truth values or numbers, if all its cells are such. `mark` stands before decimals."""
    cells = column.str.strip()
    if len(cells) and cells.str.lower().isin(("true", "false")).all():
        return cells.str.lower() == "true"
    plain = cells.str.replace(rf"[^-+\deE{mark}]", "", regex=True).str.replace(",", ".")
    cells = plain.where(cells.str.fullmatch(_NUMBERS[mark]), cells)
    try:
        return cells.map(int) if cells.str.fullmatch(r"-?\d+").all() else cells.map(lambda cell: float(cell or "nan"))
    except ValueError:
        return column
