"""The table of links: how a message travels between two named processes under the present faults.

The network of messages (network.py) and that of a program's connections (sim/programs/routes.py) both read it.
"""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from itertools import chain, cycle, pairwise, product
from typing import Final, NamedTuple

import networkx as nx

from quorumcache.errors import Misuse
from quorumcache.testing.timeline import LinkFault, LinkState, Names, label_of
from sim.base.latencies import Latencies
from sim.base.topology import Topology

#: Round trips between five regions in milliseconds. Source: IBM Cloud VPC, "Network latency dashboards", averages of
#: 10 January to 8 February 2026 (github.com/ibm-cloud-docs/vpc, _include-segments/network-latency.md).
REGIONS: Final = ("washington", "frankfurt", "tokyo", "sydney", "sao-paulo")
REGION_ROUND_TRIP_MS: Final = {
    ("washington", "frankfurt"): 86,
    ("washington", "tokyo"): 139,
    ("washington", "sydney"): 214,
    ("washington", "sao-paulo"): 128,
    ("frankfurt", "tokyo"): 239,
    ("frankfurt", "sydney"): 251,
    ("frankfurt", "sao-paulo"): 200,
    ("tokyo", "sydney"): 115,
    ("tokyo", "sao-paulo"): 284,
    ("sydney", "sao-paulo"): 324,
}
TOPOLOGIES: Final = ("rack", "zones", "regions")
ZONES: Final = ("a", "b", "c")
#: The mean jitter, as a share of the latency.
_JITTER_SHARE: Final = 0.03
_PROCESS: Final = re.compile(r"(n|client )\d+")


class Route(NamedTuple):
    """The way of a message. The fields are those of an edge in network.py."""

    latency_us: int = 0
    jitter_us: int = 0
    loss: float = 0.0
    bandwidth: int = 0


class Links:
    """The routes between processes such as "n0" and "client 1".

    `distances` is a graph, a table, the name of a topology, one round trip in milliseconds, or None for no distance.
    `jitter_ms` replaces the mean jitter of each route, unless an edge on its path has its own.
    """

    def __init__(
        self,
        distances: Topology | Latencies | str | float | None,
        nodes: int,
        places: Sequence[str] = (),
        client_places: Sequence[str] = (),
        first_client: int = 0,
        jitter_ms: float | None = None,
    ) -> None:
        self.distances = distances
        self.faults: list[LinkFault] = []
        self._names: dict[str, Names] = {}
        self._graph: nx.DiGraph | None = None
        self._first_client = first_client
        self._jitter_ms = jitter_ms
        self._routes: dict[tuple[str, str], Route | None] = {}
        known = distances.places if isinstance(distances, Topology | Latencies) else ()
        #: The place for each label, and for each process that does not take its place in turn.
        self._fixed = {label_of(place): place for place in known}
        self._node_places = places or [place for place in known if not place.startswith("client ")] or known
        names = [f"n{number}" for number in range(nodes)]
        if known and not places:
            others = cycle(sorted(self._node_places, key=names.__contains__))
            self._fixed |= {name: name if name in known else next(others) for name in names}
        if not client_places:
            self._fixed |= {place: place for place in known if place.startswith("client ")}
        taken = set(map(self.place_of, names))
        free = [place for place in known if place not in taken] if isinstance(distances, Topology) else []
        self._client_places = client_places or free or self._node_places

    @property
    def graph(self) -> nx.DiGraph | None:
        """The edges that are not cut, with their present times. None without a graph."""
        if self._graph is None and isinstance(self.distances, Topology):
            self._graph = self._with_faults(self.distances.graph())
        return self._graph

    def place_of(self, name: str) -> str:
        """Return the place of a process, or the place that has this label in a fault."""
        if name in self._fixed or not isinstance(self.distances, Topology | Latencies | str):
            return self._fixed.get(name, name)
        is_client = name.startswith("client ")
        turn = int(name.removeprefix("client ")) - self._first_client if is_client else int(name[1:])
        if isinstance(self.distances, str):
            return places_of(self.distances, turn + 1)[-1]
        places = self._client_places if is_client else self._node_places
        return places[turn % len(places)]

    def route(self, source: str, target: str) -> Route | None:
        """Return the way from one process to another, or None if there is none now."""
        if (source, target) not in self._routes:
            self._routes[source, target] = self._find(source, target)
        return self._routes[source, target]

    @property
    def writers(self) -> set[str]:
        """The writers that `note_writer` was given."""
        return {writer for _, writer in self._names.values()}

    def note_writer(self, client: str, writer: str) -> None:
        """Let the faults that name `writer` hold for `client`."""
        self._names[client] = client, writer
        self._update()

    def begin(self, fault: LinkFault) -> None:
        """Let a fault begin. Raises Misuse if it names an edge that the graph lacks."""
        if isinstance(self.distances, Topology) and fault.directions:
            edges = self._edges_of(fault)
            if edges and not any(edge[:2] in edges for edge in self.distances.edges):
                raise Misuse(
                    f"{fault.kind} {fault.target}: the graph has no edge from {edges[0][0]} to {edges[0][1]}. Name "
                    "the ends of an edge, or use split"
                )
        self.faults.append(fault)
        self._update()

    def end(self, fault: LinkFault) -> None:
        """End a fault that has begun."""
        self.faults.remove(fault)
        self._update()

    def _update(self) -> None:
        self._routes.clear()
        self._graph = None

    def _with_faults(self, graph: nx.DiGraph) -> nx.DiGraph:
        for fault in self.faults:
            if fault.kind == "split":
                graph.remove_edges_from([edge for edge in graph.edges if self._separates(fault, *map(label_of, edge))])
                continue
            edges = self._edges_of(fault)
            if fault.kind == "cut":
                graph.remove_edges_from(edges)
            for edge in edges:
                if graph.has_edge(*edge):
                    graph.edges[edge]["round_trip_ms"] += fault.delay_us / 500
                    limits = graph.edges[edge]["bandwidth"], fault.bandwidth
                    graph.edges[edge]["bandwidth"] = min(filter(None, limits), default=0)
        return graph

    def _edges_of(self, fault: LinkFault) -> list[tuple[str, str]]:
        """Return the edges of a link, or all edges of a place. The fault of one process has none."""
        if fault.directions:
            pairs = (product(self._places_of([here]), self._places_of([there])) for here, there in fault.directions)
            return list(dict.fromkeys(chain.from_iterable(pairs)))
        assert isinstance(self.distances, Topology)
        return [edge for edge in self.distances.graph().edges if fault.names[0] in map(label_of, edge)]

    def _places_of(self, names: Collection[str]) -> list[str]:
        """Return the places of the names in a fault. A writer stands for those of its clients that have connected."""
        located = [name for name in names if name in self._fixed or _PROCESS.fullmatch(name)]
        located += [client for client, writer in self._names.values() if writer in names]
        return list(map(self.place_of, located))

    def _separates(self, split: LinkFault, first: str, second: str) -> bool:
        sides = self._side_of(split, first), self._side_of(split, second)
        return None not in sides and sides[0] != sides[1]

    def _side_of(self, split: LinkFault, name: str) -> tuple[str, ...] | None:
        """Return the side that names `name`. On a graph, an unnamed process or place follows its named residents."""
        sides = [side for side in split.sides if name in side]
        if not sides and isinstance(self.distances, Topology) and name in self._names:
            sides = [side for side in split.sides if self._names[name][-1] in side]
        if not sides and isinstance(self.distances, Topology):
            sides = [side for side in split.sides if self.place_of(name) in self._places_of(side)]
        return sides[0] if len(sides) == 1 else None

    def _find(self, source: str, target: str) -> Route | None:
        if any(fault.kind == "split" and self._separates(fault, source, target) for fault in self.faults):
            return None
        here = self.place_of(source)
        there = self.place_of(target)
        # A graph has the other faults on its edges.
        faults = self.faults if self.graph is None else [fault for fault in self.faults if len(fault.sides) == 1]
        state = LinkState.of(faults, self._names.get(source, (source,)), self._names.get(target, (target,)))
        if state.is_cut:
            return None
        route: Route | None = _with_jitter(Route(), self._jitter_ms)
        if self.graph is not None:
            route = self._on_graph(self.graph, here, there)
        elif isinstance(self.distances, Latencies | str):
            route = _with_jitter(Route(*one_way_us(self.distances, here, there)), self._jitter_ms)
        elif isinstance(self.distances, float):
            route = _with_jitter(_route_of(self.distances * (source != target)), self._jitter_ms)
        if route is None:
            return None
        bandwidth = min(filter(None, (route.bandwidth, state.bandwidth)), default=0)
        return route._replace(latency_us=route.latency_us + state.delay_us, bandwidth=bandwidth)

    def _on_graph(self, graph: nx.DiGraph, here: str, there: str) -> Route | None:
        assert isinstance(self.distances, Topology)
        if here != there:
            try:
                path = nx.dijkstra_path(graph, here, there, weight="round_trip_ms")
            except nx.NetworkXNoPath:
                return None
            return _along(graph, path, self._jitter_ms)
        if here not in self.distances.looped:
            return _with_jitter(Route(*one_way_us("zones", here, there)), self._jitter_ms)
        return _along(graph, [here, here], self._jitter_ms) if graph.has_edge(here, here) else None


def graph_of(links: Links, names: Mapping[int, str], loss: float = 0.0, **edge: float) -> nx.DiGraph:
    """Return the complete graph over the processes in `names`. Each edge has at least this `loss`, and `edge`."""
    graph = nx.DiGraph(loss=loss, **edge)
    for process, name in names.items():
        graph.add_node(process, name=name, place=links.place_of(name))
    edge = {"duplication": 0.0, "reordering": 0.0, "late_us": 0} | edge
    for source, here in names.items():
        for target, there in names.items():
            route = links.route(here, there)
            assert route is not None, "no fault has begun"
            graph.add_edge(source, target, **route._asdict() | {"loss": max(loss, route.loss)} | edge)
    return graph


def places_of(topology: str, count: int) -> list[str]:
    """Return the place (a rack, zone or region) of each of `count` processes. Places are assigned round-robin."""
    names: tuple[str, ...] = {"rack": ("rack",), "zones": ZONES, "regions": REGIONS}[topology]
    return [names[i % len(names)] for i in range(count)]


def one_way_us(topology: str | Latencies, here: str, there: str) -> tuple[int, int]:
    """Return (least latency, mean jitter) in microseconds from one place to another."""
    if isinstance(topology, Latencies) and (listed_ms := topology.round_trip_ms(here, there)):
        return max(1, round(listed_ms * 500)), round(listed_ms * 15)
    if topology == "rack":
        return 100, 50
    if here == there or isinstance(topology, Latencies):
        return 200, 100
    if topology == "zones":
        return 700, 200
    round_trip_ms = REGION_ROUND_TRIP_MS.get((here, there)) or REGION_ROUND_TRIP_MS[there, here]
    return round_trip_ms * 500, round_trip_ms * 15


def _route_of(round_trip_ms: float) -> Route:
    return Route(max(1, round(round_trip_ms * 500)), round(round_trip_ms * 500 * _JITTER_SHARE))


def _with_jitter(route: Route, jitter_ms: float | None) -> Route:
    return route if jitter_ms is None else route._replace(jitter_us=round(1000 * jitter_ms))


def _along(graph: nx.DiGraph, path: Sequence[str], jitter_ms: float | None) -> Route:
    edges = [graph.edges[pair] for pair in pairwise(path)]
    round_trip_ms = sum(edge["round_trip_ms"] for edge in edges)
    if any("jitter_ms" in edge for edge in edges):
        jitter_ms = sum(edge.get("jitter_ms", _JITTER_SHARE * edge["round_trip_ms"] / 2) for edge in edges)
    return _with_jitter(_route_of(round_trip_ms), jitter_ms)._replace(
        loss=1 - math.prod(1 - edge["loss"] for edge in edges),
        bandwidth=math.ceil(min((edge["bandwidth"] for edge in edges if edge["bandwidth"]), default=0)),
    )
