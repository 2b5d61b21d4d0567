"""The summary that `sim sweep` prints and draws: the means of each combination of settings."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sim.protocol.checkers.promises import promise_of
from sim.protocol.engine.features import HINDERING
from sim.protocol.settings import word_for
from sim.study.percentiles import samples_needed
from sim.study.run_text import AVAILABILITY, LATENCIES, aligned, figure

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

_COLUMNS: Final = ("runs", "availability", "lowest availability", "read median", "write median", "violated")
_PANELS: Final = {"available": "availability", "read_p50_ms": "read median (ms)", "write_p50_ms": "write median (ms)"}
#: The width of the picture and of a line's sample in its legend, in characters.
_LEGEND_CHARS: Final = 120
_HANDLE_CHARS: Final = 8


def sweep_text(table: pd.DataFrame, varied: Sequence[str]) -> str:
    """Return a line for each combination of the settings `varied`, and notes on how to read them."""
    rows = [[*map(_word_for, varied), *_COLUMNS]]
    for values, runs in table.groupby(list(varied), dropna=False) if varied else [((), table)]:
        shares = [figure(share, "{:.3f}") for share in (runs["available"].mean(), runs["available"].min())]
        medians = [figure(runs[f"{kind}_p50_ms"].mean(), "{:.2f} ms") for kind in ("read", "write")]
        violated = runs["violated"][runs["violations"] > 0].map(promise_of).value_counts()
        verdict = ", ".join(f"{name} in {count}" for name, count in violated.items()) or "nothing"
        rows.append([*map(_text_of, values), str(len(runs)), *shares, *medians, verdict])
    return "\n".join([*aligned(rows), "", *_notes(table)])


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
    disturbed = free[free["config_faults"] > 0]
    if (disturbed["config_byzantine_nodes"].isna() & (disturbed["config_liars"] == "")).any():
        yield "Seeds chose how many nodes lie. --liars sets that."
    if ((table["liar_nodes"] != "") & (table["config_liars"] == "") & table["config_timeline"].isna()).any():
        yield "Seeds chose which nodes lie. Names set that, as in --liars n0, and --out shows it."
    if disturbed["config_byzantine_writers"].isna().any():
        yield "Seeds chose how many writers attack. --byzantine-writers sets that."
    if free["config_features"].isna().any():
        yield 'Seeds chose the kinds of keys and calls. --features "" gives plain reads and writes.'
    if free[["config_topology", "config_round_trip_ms", "config_latencies"]].isna().all(axis=1).any():
        yield "Seeds chose the network. --topology or --round-trip-ms sets it."


def _has_chosen_faults(run: Any) -> bool:
    is_hindered = not set(HINDERING).isdisjoint(run.chosen_features.split(","))
    return bool(run.config_faults and (run.faults_done or is_hindered))


def save_plot(table: pd.DataFrame, varied: Sequence[str], path: Path) -> None:
    """Draw the summary over the first setting of `varied`, with a line for each combination of the others."""
    from matplotlib import pyplot

    from sim.study import canvas, plots

    x, *others = varied or ["seed"]
    by = "combination" if others else None
    if others:
        table = table.assign(combination=_combinations(table, others))
        if table["combination"].nunique() > plots.LINES_MAX:
            x, by = ", ".join(map(_word_for, varied)), None
            table[x] = [", ".join(map(_text_of, row)) for row in table[list(varied)].itertuples(index=False)]
    with pyplot.style.context(canvas.PAPER_STYLE):
        picture, axes = pyplot.subplots(1, len(_PANELS), figsize=(8, 2.6), layout="constrained")
        for ax, (column, label) in zip(axes, _PANELS.items(), strict=True):
            if table[column].notna().any():
                plots.sweep(table, x, column, by, ax, has_legend=False)
                ax.set_ylim(0, 1.05 * (table[column].max() or 1))
            else:
                ax.set_title("no run has this figure")
            ax.set(xlabel=_word_for(x), ylabel=label)
        if by:
            _add_legend(picture)
        picture.savefig(path, dpi=150)
    pyplot.close(picture)


def _add_legend(picture: Figure) -> None:
    """Draw one legend above all panels. A panel is too narrow for its own."""
    if lines := {str(line.get_label()): line for ax in picture.axes for line in ax.lines}:
        columns = max(1, _LEGEND_CHARS // (max(map(len, lines)) + _HANDLE_CHARS))
        picture.legend(lines.values(), lines, loc="outside upper left", ncols=columns, frameon=False)


def _combinations(table: pd.DataFrame, names: list[str]) -> list[str]:
    rows = table[names].to_dict("records")
    return [", ".join(f"{_word_for(name)} {_text_of(row[name])}" for name in names) for row in rows]


def _word_for(setting: str) -> str:
    return word_for(setting).replace("_", "-")


def _text_of(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value) or "none"
