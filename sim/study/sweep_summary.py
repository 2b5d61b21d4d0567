"""The summary that `sim sweep` prints and draws: the means of each combination of settings."""

from __future__ import annotations  # noqa: TID251

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sim.protocol.checkers.promises import promise_of
from sim.protocol.engine.features import HINDERING
from sim.study.labels import label_for, meaning_of
from sim.study.percentiles import samples_needed
from sim.study.run_text import AVAILABILITY, LATENCIES, aligned, figure
from sim.study.sweep import with_defaults
from sim.study.tables import pandas

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_COLUMNS: Final = (
    "runs",
    "availability",
    "lowest availability",
    "of reads",
    "of writes",
    "read median",
    "write median",
    "violated",
)
_TYPE_COLUMNS: Final = ("key-type", "read availability", "write availability", "read median", "write median")
_PANELS: Final = ("read_available", "read_p50_ms", "write_available", "write_p50_ms")
#: A panel has a logarithmic axis if its highest figure is so many times its lowest.
_LINEAR_RATIO_MAX: Final = 30
#: The width of the picture and of a line's sample in its legend, in characters.
_LEGEND_CHARS: Final = 120
_HANDLE_CHARS: Final = 8


def sweep_text(table: pd.DataFrame, varied: Sequence[str]) -> str:
    """Return a line for each combination of the settings `varied`, and notes on how to read them."""
    rows = [[*map(_word_for, varied), *_COLUMNS]]
    for values, runs in _groups(table, varied):
        shares = [figure(share, "{:.3f}") for share in (runs["available"].mean(), runs["available"].min())]
        violated = runs["violated"][runs["violations"] > 0].map(promise_of).value_counts()
        verdict = ", ".join(f"{name} in {count}" for name, count in violated.items()) or "nothing"
        rows.append([*map(_text_of, values), str(len(runs)), *shares, *_means(runs), verdict])
    return "\n".join([*aligned(rows), "", *_type_lines(table, varied), *_notes(with_defaults(table))])


def _groups(table: pd.DataFrame, names: Sequence[str]) -> Any:
    """Return the runs of each combination. The values of a setting keep the order in which they were given."""
    if not names:
        return [((), table)]
    ordered = table.sort_values(list(names), key=lambda column: pandas().Series(column.factorize()[0]))
    return ordered.groupby(list(names), dropna=False, sort=False)


def _means(runs: pd.DataFrame) -> list[str]:
    shares = [figure(runs[f"{kind}_available"].mean(), "{:.3f}") for kind in ("read", "write")]
    return shares + [figure(runs[f"{kind}_p50_ms"].mean(), "{:.2f} ms") for kind in ("read", "write")]


def _mixes_types(table: pd.DataFrame) -> bool:
    return bool(table["key_types"].str.contains(",").any())


def _by_type(table: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each type of key in each run, with the figures of that type."""
    rows = []
    for run in table.to_dict("records"):
        used = run["key_types"].split(",")
        for key_type in filter(None, used):
            own = {name: run[f"{key_type}_{name}"] for name in _PANELS if len(used) > 1}
            rows.append(run | own | {"key_type": key_type})
    return pandas().DataFrame(rows)


def _type_lines(table: pd.DataFrame, varied: Sequence[str]) -> list[str]:
    """Return a second table if runs mix types of keys, because a median over them all can hide a slow type."""
    if not _mixes_types(table):
        return []
    names = [name for name in varied if name != "key_type"]
    rows = [[*map(_word_for, names), *_TYPE_COLUMNS]]
    for (key_type,), of_type in _groups(_by_type(table), ["key_type"]):
        rows += [[*map(_text_of, values), key_type, *_means(runs)] for values, runs in _groups(of_type, names)]
    return ["The runs mix types of keys. Each type has these figures:", *aligned(rows), ""]


def _notes(table: pd.DataFrame) -> Iterator[str]:
    yield "Each line has the means of its runs, one for each seed. Latencies are in simulated time."
    yield AVAILABILITY
    if (table["available"] != 1).any():
        yield LATENCIES
    if count := (table["available"].isna() & (table["violations"] > 0)).sum():
        yield f"The availability lacks {count} of {len(table)} runs, which a violation stopped."
    if count := table[["read_p50_ms", "write_p50_ms"]].isna().any(axis=1).sum():
        yield f"The medians lack {count} of {len(table)} runs, with fewer than {samples_needed(0.5)} reads or writes."
    free = table[table["config_timeline"].isna()]
    if count := sum(map(_has_chosen_faults, free.itertuples())):
        yield f"Seeds chose faults, such as crashes, in {count} of {len(table)} runs. --faults 0 switches that off."
    disturbed = table[~table["is_experiment"]]
    if len(disturbed):
        yield f"{len(disturbed)} of {len(table)} runs search for bugs, with other timers than a real cluster."
        yield "For an experiment, give --faults 0, or else --features and a distance."
    if disturbed["config_liars"].isna().any():
        yield "Seeds chose how many nodes lie. --liars sets that."
    has_names = table["config_liars"].astype(str).str.match(r"n\d")
    if ((table.get("liar_nodes", "") != "") & ~has_names & table["config_timeline"].isna()).any():
        yield "Seeds chose which nodes lie. Names set that, as in --liars n0, and --out shows it."
    if disturbed["config_byzantine_writers"].isna().any():
        yield "Seeds chose how many writers attack. --byzantine-writers sets that."
    if disturbed["config_features"].isna().any():
        yield 'Seeds chose the kinds of keys and calls. --features "" gives plain reads and writes.'
    if disturbed[["config_topology", "config_round_trip_ms", "config_latencies"]].isna().all(axis=1).any():
        yield "Seeds chose the network. --topology or --round-trip-ms sets it."


def _has_chosen_faults(run: Any) -> bool:
    is_hindered = not set(HINDERING).isdisjoint(run.chosen_features.split(","))
    return bool(run.config_faults and (run.faults_done or is_hindered))


def save_plot(table: pd.DataFrame, varied: Sequence[str], path: Path) -> None:
    """Draw the summary over one setting of `varied`, with a line for each combination of the others."""
    from matplotlib import pyplot

    from sim.study import canvas, plots

    if _mixes_types(table) and with_defaults(table)["config_features"].notna().all() and "key_type" not in varied:
        table, varied = _by_type(table), [*(varied or ["seed"]), "key_type"]
    x, *others = _with_number_first(table, varied, plots.LINES_MAX) or ["seed"]
    by = "combination" if others else None
    if others:
        table = table.assign(combination=_combinations(table, others))
        if table["combination"].nunique() > plots.LINES_MAX:
            x, by = ", ".join(map(_word_for, varied)), None
            table[x] = [", ".join(map(_text_of, row)) for row in table[list(varied)].itertuples(index=False)]
    with pyplot.style.context(canvas.PAPER_STYLE):
        picture, axes = pyplot.subplots(2, 2, figsize=(8, 5), layout="constrained")
        for ax, column in zip(axes.flat, _PANELS, strict=True):
            if table[column].notna().any():
                plots.sweep(table, x, column, by, ax, has_legend=False)
                _scale(ax, table[column], is_time=column.endswith("_ms"))
            else:
                ax.set_title("no run has this figure")
            ax.set(xlabel=label_for(x), ylabel=label_for(column))
        if by:
            _add_legend(picture)
        picture.savefig(path, dpi=150)
    pyplot.close(picture)


def _with_number_first(table: pd.DataFrame, varied: Sequence[str], lines_max: int) -> list[str]:
    """Return `varied` with the x axis in front. A number goes before names, if there are enough lines for the rest."""
    for name in varied:
        others = [each for each in varied if each != name]
        if table[name].dtype.kind in "if" and len(table[others].drop_duplicates()) <= lines_max:
            return [name, *others]
    return list(varied)


def _scale(ax: Axes, figures: pd.Series[float], *, is_time: bool) -> None:
    if is_time and figures.max() > _LINEAR_RATIO_MAX * figures.min() > 0:
        ax.set_yscale("log")
        ax.yaxis.set_major_formatter("{x:g}")
    else:
        ax.set_ylim(0, 1.05 * (figures.max() or 1))


def _add_legend(picture: Figure) -> None:
    """Draw one legend above all panels. A panel is too narrow for its own."""
    if lines := {str(line.get_label()): line for ax in picture.axes for line in ax.lines}:
        columns = max(1, _LEGEND_CHARS // (max(map(len, lines)) + _HANDLE_CHARS))
        picture.legend(lines.values(), lines, loc="outside upper left", ncols=columns, frameon=False)


def _combinations(table: pd.DataFrame, names: list[str]) -> list[str]:
    rows = table[names].to_dict("records")
    return [", ".join(_words_for(name, row[name]) for name in names) for row in rows]


def _words_for(setting: str, value: object) -> str:
    if isinstance(value, bool):
        return meaning_of(setting, is_true=value)
    return f"{_word_for(setting)} {_text_of(value)}".removeprefix("key-type ")


def _word_for(setting: str) -> str:
    return setting.replace("_", "-")


def _text_of(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value) or "none"
