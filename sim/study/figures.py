"""The public functions that draw tables. They import matplotlib only when they are called."""

from __future__ import annotations  # noqa: TID251

from typing import TYPE_CHECKING, Any, Protocol

from quorumcache.testing.timeline import says_partition
from sim.study.study import Study

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes


class Tables(Protocol):
    """The result of a simulated run, or of a timeline on real processes."""

    @property
    def ops(self) -> pd.DataFrame:
        """One row for each operation."""

    @property
    def faults(self) -> pd.DataFrame:
        """One row for each fault."""


def plot_latency(result: Tables, ax: Axes | None = None, **options: Any) -> Axes:
    """Plot the latency of each operation over time, with percentiles and faults (see `plots.latency_of`).

    A wrong or unexplained result gets a ring.
    It leaves out the operations with which the simulator tests a cluster after the faults.
    """
    from sim.study import plots

    if isinstance(result, Study):
        return result.plot_latency(ax, **options)
    if verdict := getattr(result, "verdict", None):
        options.setdefault("wrong", result.ops[result.ops["id"].isin(verdict.marks)])
    return plots.latency_of(result.ops[result.ops["phase"] == "faults"], _faults_of(result), ax, **options)


def plot_sweep(table: pd.DataFrame, x: str, y: str, by: str | None = None, ax: Axes | None = None) -> Axes:
    """Plot the mean and the range of the column `y` over the column `x`, with a line for each value of `by`."""
    from sim.study import plots

    return plots.sweep(table, x, y, by, ax)


def mark_faults(result: Tables, ax: Axes) -> None:
    """Shade and name the faults in your own plot, whose x axis counts seconds. Call this after you draw the data."""
    from sim.study import plots

    plots.mark_faults(ax, _faults_of(result))


def _faults_of(result: Tables) -> pd.DataFrame:
    """Return the faults in the user's words."""
    from sim.study import plots

    if isinstance(result, Study):
        return plots.as_written(result.faults, says_partition(result.raw.config.timeline))
    return plots.as_written(result.faults, getattr(result, "says_partition", False))
