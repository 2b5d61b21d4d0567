"""A user's networkx graph of places, checked and frozen so that it fits into the settings of a run."""

import math
import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from numbers import Real
from os import PathLike
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import networkx as nx

from quorumcache.errors import Misuse
from quorumcache.files.paths import expanded_path
from sim.base.fibre import FIBRE, fibre_round_trip_ms, position_of
from sim.base.graph_files import read_graph
from sim.base.latencies import PLACES_MAX, ROUND_TRIP_MS_MAX
from sim.base.no_effect import NoEffectWarning

#: The attributes of an edge, each with its highest value.
_ATTRIBUTES: Final = {
    "round_trip_ms": ROUND_TRIP_MS_MAX,
    "loss": 0.9,
    "bandwidth": 1e12,
    "jitter_ms": ROUND_TRIP_MS_MAX,
}
#: Other programs' names for these attributes. Their units differ, so none is converted.
_ALIKE: Final = re.compile(r"(?i)latency|delay|rtt|round.?trip|\bping|jitter|loss|drop|bandwidth|capacity|speed|\bbw\b")


class Edge(NamedTuple):
    """One direction of an edge. `bandwidth` is in bytes a second, or 0 for no limit."""

    here: str
    there: str
    round_trip_ms: float
    loss: float
    bandwidth: float
    jitter_ms: float | None = None


@dataclass(frozen=True)
class Topology:
    """Places and their edges. There is a path from each place to each other."""

    name: str
    places: tuple[str, ...]
    edges: tuple[Edge, ...]

    @cached_property
    def looped(self) -> frozenset[str]:
        """The places with an edge to themselves."""
        return frozenset(edge.here for edge in self.edges if edge.here == edge.there)

    def graph(self) -> nx.DiGraph:
        """Return a fresh graph with these places and edges."""
        graph = nx.DiGraph(name=self.name)
        graph.add_nodes_from(self.places)
        for here, there, *figures in self.edges:
            given = {name: x for name, x in zip(_ATTRIBUTES, figures, strict=True) if x is not None}
            graph.add_edge(here, there, **given)
        return graph

    def __str__(self) -> str:
        tag = blake2b(msgspec.json.encode(self), digest_size=3).hexdigest()
        return self.name or f"graph {tag} of {len(self.places)} places"


def topology_of(source: Any, *, is_fibre: bool = False) -> Topology | str:
    """Return the topology of a networkx graph, of its file, or of its form in a recipe. Raises Misuse.

    A name stays as it is. With `is_fibre`, an edge without a time gets that of light in fibre.
    """
    if isinstance(source, PathLike) or (isinstance(source, str) and Path(source).suffix):
        source = read_graph(expanded_path(source))
    if isinstance(source, Topology | str):
        return source
    if isinstance(source, Mapping):
        try:
            source = msgspec.convert(source, Topology).graph()
        except msgspec.ValidationError as problem:
            raise Misuse(f"topology: give a networkx graph. This dict is no saved one: {problem}") from None
    if not isinstance(source, nx.Graph):
        raise Misuse(f"topology: give a name, a networkx graph or its file, not a {type(source).__name__}")
    places = tuple(map(str, source))
    if not 1 <= len(places) <= PLACES_MAX or len(set(places)) < len(places):
        raise Misuse(f"topology: the graph needs 1 to {PLACES_MAX} places with different names")
    edges = tuple(_quickest_edge(source, a, b, is_fibre) for a in source for b in source[a])
    topology = Topology(str(source.name), places, edges)
    graph = topology.graph()
    for here, there in (pair for other in places[1:] for pair in ((places[0], other), (other, places[0]))):
        if not nx.has_path(graph, here, there):
            other_way = "give graph.to_undirected()" if nx.is_weakly_connected(graph) else "remove a place"
            raise Misuse(
                f"topology: there is no path from {here} to {there}. "
                f"Add an edge, which a timeline can cut, or {other_way}"
            )
    if unused := _unused_in(source):
        warnings.warn(f"topology: {unused}", NoEffectWarning, stacklevel=1)
    return topology


def _unused_in(graph: nx.Graph) -> str:
    """Return a sentence about the attributes that look like ours and have no effect, or an empty string."""
    of_edges = [graph.graph.get("edge_default", {}), *(each for *_, each in graph.edges(data=True))]
    names = {str(name) for attributes in of_edges for name in attributes} - _ATTRIBUTES.keys()
    names |= {str(name) for _, attributes in graph.nodes(data=True) for name in attributes}
    alike = ", ".join(sorted(f"{name!r:.40}" for name in names if _ALIKE.search(name.replace("_", " "))))
    advice = "Only edges count, with round_trip_ms, jitter_ms, loss (a share) and bandwidth (bytes a second)"
    return alike and f"these attributes have no effect: {alike:.200}. {advice}"


def _quickest_edge(graph: nx.Graph, here: object, there: object, is_fibre: bool) -> Edge:
    parallel = graph[here][there].values() if graph.is_multigraph() else [graph[here][there]]
    defaults = graph.graph.get("edge_default", {})  # networkx keeps GraphML's defaults there.
    given = [{**defaults, **attributes} for attributes in parallel]
    if any("round_trip_ms" not in attributes for attributes in given):
        fibre_ms = fibre_round_trip_ms(graph.nodes[here], graph.nodes[there])
        if fibre_ms is None or not is_fibre:
            raise Misuse(f"topology: the edge from {here} to {there} has no time. {_advice_on_times(graph, is_fibre)}")
        given = [{"round_trip_ms": fibre_ms} | attributes for attributes in given]
    return min((_edge_of(str(here), str(there), attributes) for attributes in given), key=_slowness)


def _advice_on_times(graph: nx.Graph, is_fibre: bool) -> str:
    advice = 'Give it one, as in networkx.set_edge_attributes(graph, 20, "round_trip_ms")'
    lacking = [str(place) for place, attributes in graph.nodes(data=True) if position_of(attributes) is None]
    if is_fibre:
        return f"{advice}. Or give these places a latitude and a longitude in degrees: {', '.join(lacking):.200}"
    if len(lacking) < len(graph):
        advice += f'. Or give `latencies="{FIBRE}"` for the time of light in fibre between the coordinates of places'
    return f"{advice}; {unused}" if (unused := _unused_in(graph)) else advice


def _slowness(edge: Edge) -> tuple[float, ...]:
    return edge.round_trip_ms, edge.loss, -(edge.bandwidth or math.inf)


def _edge_of(here: str, there: str, attributes: Mapping[str, Any]) -> Edge:
    where = f"topology: the edge from {here} to {there}"
    for name, most in _ATTRIBUTES.items():
        if not (isinstance(value := attributes.get(name, 0), Real) and 0 <= float(value) <= most):
            raise Misuse(f"{where} has {name} = {value!r:.40}; it must be a number from 0 to {most:g}")
    round_trip_ms, loss, bandwidth, jitter_ms = (float(attributes.get(name, 0)) for name in _ATTRIBUTES)
    return Edge(here, there, round_trip_ms, loss, bandwidth, jitter_ms if "jitter_ms" in attributes else None)
