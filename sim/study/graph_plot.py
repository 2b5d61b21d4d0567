"""Draws the network of a run as a graph, with the cuts and liars of one moment."""

from __future__ import annotations  # noqa: TID251

import textwrap
from collections.abc import Mapping
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final

import networkx as nx
import numpy as np

from quorumcache.testing.timeline import LinkSpan, Span, label_of
from sim.base.links import Links
from sim.protocol.engine.plan import liars_in
from sim.protocol.results import Run
from sim.protocol.settings import BadSetting
from sim.study.canvas import canvas, font_points, short
from sim.study.graph_layout import by_hops, moved_apart
from sim.study.tables import process_name

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.text import Text

_RED, _BLUE, _GREY = "#D55E00", "#0072B2", "#999999"
_EDGE_LOOKS: Final[dict[str, dict[str, Any]]] = {
    "link": {"color": _GREY, "lw": 0.8, "ls": "-"},
    "slow": {"color": _BLUE, "lw": 2.2, "ls": "-"},
    "cut": {"color": _RED, "lw": 1.2, "ls": ":"},
    "cut one way": {"color": _RED, "lw": 1.2, "ls": "-."},
}
_STATES: Final = {"lie": "lies", "kill": "is down", "wipe": "is down", "pause": "pauses", "shift": "is off time"}
_LABELLED_EDGES_MAX: Final = 16
#: More places get two columns of a paper, and no circle.
_FEW_PLACES_MAX: Final = 12
_DRAWN_PLACES_MAX: Final = 60


def plot_graph(found: Run, ax: Axes | None, at_s: float | None, positions: Mapping[Any, Any] | None) -> Axes:
    """Do `Study.plot_graph`."""
    if at_s is None:
        at_s = max((span.start_us for span in found.spans), key=lambda us: len(_spans_at(found, us)), default=0) / 1e6
    spans = _spans_at(found, round(at_s * 1e6))
    whole = found.config.links()
    links = found.config.links()
    for client, writer in found.callers.items():
        links.note_writer(f"client {client}", writer)
    for span in spans:
        if isinstance(span, LinkSpan):
            links.begin(span.fault)
    residents = _residents(found, links, [span for span in spans if isinstance(span, Span)])
    if len(residents) > _DRAWN_PLACES_MAX:
        raise BadSetting(f"the run has {len(residents)} places, but a plot can show only {_DRAWN_PLACES_MAX}")
    if whole.graph is None:  # Clients never talk to each other.
        pairs = [pair for pair in combinations(residents, 2) if not pair[0].startswith("client")]
    else:
        pairs = [(here, there) for here, there in whole.graph.to_undirected().edges if here != there]
    has_times = whole.graph is not None and len(pairs) <= _LABELLED_EDGES_MAX
    is_large = len(residents) > _FEW_PLACES_MAX
    if is_large and not positions and whole.graph is not None:
        positions = by_hops(whole.graph.to_undirected())
    at = {str(place): point for place, point in (positions or nx.circular_layout(list(residents))).items()}
    if lacking := residents.keys() - at.keys():
        raise BadSetting(f"positions lacks the place {min(lacking)}")
    with canvas(ax, 5.6, columns=2) if is_large else canvas(ax, 2.9) as ax:
        entries, words = {}, dict[str, Any](ha="center", va="center", size=0.85 * font_points(ax))
        labels = {
            place: ax.text(
                at[place][0], at[place][1], _label(place, names, whole), bbox=_box(names, is_large), zorder=4, **words
            )
            for place, names in residents.items()
        }
        if is_large:
            at = _move_apart(labels, ax)
        for pair in pairs:
            before, now = _times_ms(whole, *pair), _times_ms(links, *pair)
            kind = "link" if now == before else "slow" if len(now) == len(before) else "cut one way" if now else "cut"
            xs, ys = zip(at[pair[0]], at[pair[1]], strict=True)
            (entries[kind],) = ax.plot(xs, ys, **_EDGE_LOOKS[kind])
            if has_times:
                text, colour = (f"{sum(now) / len(now):g}", "black") if now else ("✕", _RED)
                ax.text(sum(xs) / 2, sum(ys) / 2, text, color=colour, bbox={"fc": "white", "lw": 0, "pad": 1}, **words)
        ax.margins(0.14)
        ax.axis("off")
        ax.set_title(f"at {at_s:g} s" + ", round trips in ms" * has_times, loc="left")
        below: dict[str, Any] = {"loc": "upper center", "bbox_to_anchor": (0.5, 0), "frameon": False}
        ax.legend(entries.values(), entries, ncols=len(_EDGE_LOOKS), columnspacing=1, **below)
    return ax


def _label(place: str, names: list[str], links: Links) -> str:
    is_implied = bool(names) and (place.isdigit() or f"{names[0]} ".startswith(f"{place} "))
    title = [] if links.graph is None or is_implied else [short(label_of(place))]
    return "\n".join(title + (names if len(names) < 4 else textwrap.wrap(", ".join(names), 20)))


def _box(names: list[str], is_large: bool) -> dict[str, Any]:
    """Return the look of a place. In a large graph, those with processes stand out."""
    box = {"boxstyle": "round", "fc": "white", "ec": "black", "lw": 0.6}
    if any(" lies" in name for name in names):
        return box | {"fc": "#fdf0e6", "ec": _RED, "lw": 1.6}
    if is_large:
        return box | ({"fc": "#dcecf7"} if names else {"ec": _GREY})
    return box


def _move_apart(labels: dict[str, Text], ax: Axes) -> dict[str, Any]:
    """Move the labels until none covers another, and return their positions."""
    padding = font_points(ax) * ax.figure.dpi / 72
    sizes = {place: np.add(label.get_window_extent().size, padding) / ax.bbox.size for place, label in labels.items()}
    at = moved_apart({place: label.get_position() for place, label in labels.items()}, sizes)
    for place, label in labels.items():
        label.set_position(at[place])
    ax.set(xlim=(0, 1), ylim=(0, 1))
    return at


def _spans_at(found: Run, time_us: int) -> list[Span | LinkSpan]:
    return [span for span in found.spans if span.start_us <= time_us < span.row(found.end_us)[1]]


def _times_ms(links: Links, here: str, there: str) -> list[float]:
    """Return twice the time of each direction that works."""
    directions = (here, there), (there, here)
    if links.graph is None:
        return [route.latency_us / 500 for pair in directions if (route := links.route(*pair))]
    return [links.graph.edges[pair]["round_trip_ms"] for pair in directions if links.graph.has_edge(*pair)]


def _residents(found: Run, links: Links, spans: list[Span]) -> dict[str, list[str]]:
    """Return the processes of each place, with their faults. Without a graph, each process is a place."""
    for_a_time = {span.node for span in found.spans if isinstance(span, Span) and span.lie}
    residents: dict[str, list[str]] = {place: [] for place in links.graph or ()}
    for process, name in found.graph.nodes(data="name"):
        if process_name(found, process).startswith(("n", "client")):
            states = [_STATES.get(span.kind, "is cut off") for span in spans if span.node == process]
            states += ["lies"] * (process in liars_in(found.plan) - for_a_time)
            place = name if links.graph is None else links.place_of(name)
            residents.setdefault(place, []).append(f"{name} {', '.join(states)}".rstrip())
    return residents
