"""Draws the nodes of a live cluster, and the latency of its last calls."""

from __future__ import annotations

import io
from typing import Final

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from sim.product.lab.live import LiveCluster, NodeView

_CALL_MARKS: Final = {"read": ("o", "#0072B2"), "write": ("s", "#009E73"), "failed": ("x", "#D55E00")}


def state_of(node: NodeView) -> str:
    """Return the faults of a node in words."""
    faults = {"stopped": node.is_stopped, "cut off": node.is_cut, f"lies told: {node.lies_told}": node.lie != "honest"}
    return ", ".join(word for word, applies in faults.items() if applies) or "correct"


def png_of(cluster: LiveCluster) -> bytes:
    """Return a picture of the nodes and the latencies."""
    data = io.BytesIO()
    with style.context("default"):
        figure = Figure((8, 2.3), layout="constrained")
        left, right = figure.subplots(1, 2, width_ratios=(5, 4))
        _draw_nodes(cluster, left)
        _draw_latencies(cluster, right)
        figure.savefig(data, format="png")
    return data.getvalue()


def _draw_nodes(cluster: LiveCluster, ax: Axes) -> None:
    rows = [
        [name, state_of(node).replace(", ", ",\n", 1), f"holds {node.holds}"] for name, node in cluster.nodes.items()
    ]
    rows.append(["reader", f"{cluster.calls[-1].latency_ms:,.1f} ms", f"gets {cluster.calls[-1].result}"])
    table = ax.table(rows, colWidths=[0.18, 0.34, 0.48], loc="center", cellLoc="left", edges="horizontal")
    table.auto_set_font_size(False)
    table.set_fontsize(8.5)
    table.scale(1, 2.4)
    ax.axis("off")


def _draw_latencies(cluster: LiveCluster, ax: Axes) -> None:
    calls = list(enumerate(cluster.calls))
    for label, (marker, colour) in _CALL_MARKS.items():
        points = {
            at: max(call.latency_ms, 0.1) for at, call in calls if label == ("failed" if call.has_failed else call.kind)
        }
        ax.plot(list(points), list(points.values()), marker, color=colour, label=label)
    ax.set(yscale="log", ylim=(0.05, 40_000), xticks=[], xlabel="calls, the latest on the right", ylabel="latency")
    ax.set_yticks([1, 10, 100, 1000, 10_000], ["1 ms", "10 ms", "0.1 s", "1 s", "10 s"])
    ax.minorticks_off()
    ax.grid(axis="y", color="#e4e4e4")
    ax.spines[["top", "right"]].set_visible(False)
    ax.legend(ncols=3, frameon=False, loc="lower right", bbox_to_anchor=(1, 0.95))
