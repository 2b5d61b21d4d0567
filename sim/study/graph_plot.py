"""Draws the network of a run as a graph, with the cuts and liars of one moment."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final

import networkx as nx

from quorumcache.testing.timeline import LinkSpan, Span
from sim.engine.plan import liars_in
from sim.results import Run
from sim.settings import BadSetting
from sim.study.canvas import canvas, font_points, short
from sim.study.tables import process_name
from sim.world.links import Links

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_RED, _BLUE, _GREY = "#D55E00", "#0072B2", "#999999"
_EDGE_LOOKS: Final[dict[str, dict[str, Any]]] = {
    "link": {"color": _GREY, "lw": 0.8, "ls": "-"},
    "slow": {"color": _BLUE, "lw": 2.2, "ls": "-"},
    "cut": {"color": _RED, "lw": 1.2, "ls": ":"},
    "cut one way": {"color": _RED, "lw": 1.2, "ls": "-."},
}
_STATES: Final = {"lie": "lies", "kill": "is down", "wipe": "is down", "pause": "pauses", "shift": "is off time"}
_LABELLED_EDGES_MAX: Final = 16
_DRAWN_PLACES_MAX: Final = 40


def plot_graph(found: Run, ax: Axes | None, at_s: float | None, positions: Mapping[Any, Any] | None) -> Axes:
    """Do `Study.plot_graph`."""
    if at_s is None:
        at_s = max((span.start_us for span in found.spans), key=lambda us: len(_spans_at(found, us)), default=0) / 1e6
    spans, whole, links = _spans_at(found, round(at_s * 1e6)), found.config.links(), found.config.links()
    for span in spans:
        if isinstance(span, LinkSpan):
            links.begin(span.fault)
    residents = _residents(found, links, [span for span in spans if isinstance(span, Span)])
    if len(residents) > _DRAWN_PLACES_MAX:
        raise BadSetting(f"the run has {len(residents)} places, but a plot can show only {_DRAWN_PLACES_MAX}")
    if whole.graph is None:  # Clients never talk to each other.
        pairs = [pair for pair in combinations(residents, 2) if not pair[0].startswith("client")]
    else:
        pairs = list(whole.graph.to_undirected().edges)
    at = {str(place): point for place, point in (positions or nx.circular_layout(list(residents))).items()}
    if lacking := residents.keys() - at.keys():
        raise BadSetting(f"positions lacks the place {min(lacking)}")
    with canvas(ax, 2.9) as ax:
        entries, words = {}, dict[str, Any](ha="center", va="center", size=0.85 * font_points(ax))
        for pair in pairs:
            before, now = _times_ms(whole, *pair), _times_ms(links, *pair)
            kind = "link" if now == before else "slow" if len(now) == len(before) else "cut one way" if now else "cut"
            xs, ys = zip(at[pair[0]], at[pair[1]], strict=True)
            (entries[kind],) = ax.plot(xs, ys, **_EDGE_LOOKS[kind])
            if whole.graph is not None and len(pairs) <= _LABELLED_EDGES_MAX:
                text, colour = (f"{sum(now) / len(now):g}", "black") if now else ("✕", _RED)
                ax.text(sum(xs) / 2, sum(ys) / 2, text, color=colour, bbox={"fc": "white", "lw": 0, "pad": 1}, **words)
        for place, names in residents.items():
            has_liar = any(" lies" in name for name in names)
            box = {"boxstyle": "round", "fc": "#fdf0e6" if has_liar else "white", "ec": _RED if has_liar else "black"}
            has_own_name = whole.graph is not None and not (names and (place.isdigit() or names[0].startswith(place)))
            lines = [short(place)] * has_own_name + (names if len(names) < 4 else textwrap.wrap(", ".join(names), 20))
            ax.text(at[place][0], at[place][1], "\n".join(lines), bbox=box | {"lw": 0.6 + has_liar}, **words)
        ax.margins(0.14)
        ax.axis("off")
        ax.set_title(f"at {at_s:g} s" + ", round trips in ms" * (whole.graph is not None), loc="left")
        below: dict[str, Any] = {"loc": "upper center", "bbox_to_anchor": (0.5, 0), "frameon": False}
        ax.legend(entries.values(), entries, ncols=len(_EDGE_LOOKS), columnspacing=1, **below)
    return ax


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
        if process_name(found, process).startswith(("node", "client")):
            states = [_STATES.get(span.kind, "is cut off") for span in spans if span.node == process]
            states += ["lies"] * (process in liars_in(found.plan) - for_a_time)
            place = name if links.graph is None else links.place_of(name)
            residents.setdefault(place, []).append(f"{name} {', '.join(states)}".rstrip())
    return residents
