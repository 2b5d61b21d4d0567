"""A graph counts with all that it says, also if it comes from a file."""

import asyncio
import re

import networkx as nx
import pytest

import sim
from sim.base.topology import topology_of


def ring(**attributes):
    graph = nx.cycle_graph("abcde")
    for name, value in attributes.items():
        nx.set_edge_attributes(graph, value, name)
    return graph


def test_an_edge_from_a_place_to_itself_is_the_distance_within_it():
    graph = nx.Graph()
    graph.add_edge("campus", "campus", round_trip_ms=50)
    graph.add_edge("campus", "home", round_trip_ms=80)
    settings = {"topology": graph, "places": ["campus"], "client_places": ["campus"], "jitter_ms": 0}
    run = sim.run(faults=0, clients=1, operations=30, **settings)
    assert run.summary()["read_p50_ms"] == pytest.approx(50, abs=1)
    run.plot_graph()
    links = run.config.links()
    links.begin(run.config.link_ends.fault("slow", "n0 - n1", 10_000))
    assert links.route("n0", "n1").latency_us == 35_000
    links.begin(run.config.link_ends.fault("cut", "n0 - n1"))
    assert links.route("n0", "n1") is None


@pytest.mark.parametrize(("bandwidths", "best"), [((1000, 5000), 5000), ((0, 1000), 0)])
def test_of_two_equally_quick_edges_the_wider_counts(bandwidths, best):
    graph = nx.MultiGraph([("a", "b", {"round_trip_ms": 10, "bandwidth": each}) for each in bandwidths])
    assert {edge.bandwidth for edge in topology_of(graph).edges} == {best}


@pytest.mark.parametrize(("name", "write"), [("ring.graphml", nx.write_graphml), ("RING.GML", nx.write_gml)])
def test_a_file_gives_the_same_run_as_its_graph(tmp_path, name, write):
    write(graph := ring(round_trip_ms=20), path := tmp_path / name)
    runs = [sim.run(topology=source, faults=0, operations=5) for source in (graph, path, str(path))]
    assert len({run.digest for run in runs}) == 1
    assert runs[1].config.topology.places == tuple("abcde")


def test_the_defaults_of_graphml_count(tmp_path):
    graph = ring(round_trip_ms=20)
    graph.edges["a", "b"]["loss"] = 0.0
    graph.graph["edge_default"] = {"loss": 0.1}
    nx.write_graphml(graph, path := tmp_path / "ring.graphml")
    assert sorted(edge.loss for edge in topology_of(path).edges) == [0] * 2 + [0.1] * 8


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("none.gml", None, "no such file"),
        ("ring.dot", "", "Read it with networkx"),
        ("ring.graphml", "<graphml", "networkx cannot read"),
        ("ring.gml", "graph [ node", "networkx cannot read"),
        ("shadow.gml", 'graph [ node [ id 0 ] edge [ source 0 target 0 latency "1 ms" ] ]', "no time.*'latency'"),
    ],
)
def test_a_bad_file_is_refused(tmp_path, name, text, problem):
    if text is not None:
        (tmp_path / name).write_text(text)
    with pytest.raises(sim.BadSetting, match=problem):
        sim.SimConfig(topology=str(tmp_path / name))


def test_an_attribute_that_looks_like_ours_is_named():
    with pytest.warns(sim.NoEffectWarning, match="no effect: 'delay', 'packet_loss'\\."):
        topology_of(ring(round_trip_ms=20, packet_loss=0.1, delay=3, mapping="x", colour="red"))


GML = """# graph [ 1e3
graph [ node [ id 0 label "Paris 1e3" Latitude 48.85 Longitude 2.35 ]
  node [ id 1 label "New York" Latitude 40.71 Longitude -74.01 ]
  edge [ source 0 target 1 round_trip_ms 90 loss 5e-1 ]
  edge [ source 0 target 1 round_trip_ms 2E1 bandwidth 1e+06 loss 5e-1 ] ]"""
GRAPHML = """<?xml version="1.0" encoding="UTF-16"?><graphml xmlns="http://graphml.graphdrawing.org/xmlns">
<key id="n" for="node" attr.name="label" attr.type="string"/>
<key id="t" for="edge" attr.name="round_trip_ms" attr.type="double"/>
<key id="b" for="edge" attr.name="bandwidth" attr.type="double"/>
<key id="l" for="all" attr.name="loss" attr.type="double"><default>0.5</default></key>
<graph edgedefault="undirected">
<node id="0"><data key="n">Paris 1e3</data></node><node id="1"><data key="n">New York</data></node>
<edge source="0" target="1"><data key="t">90</data></edge>
<edge source="0" target="1"><data key="t">20</data><data key="b">1e+06</data></edge></graph></graphml>"""


@pytest.mark.parametrize(
    ("name", "text"),
    [("a.gml", GML), ("a.graphml", GRAPHML), ("a.graphml", GRAPHML.replace('for="all" ', ""))],
    ids=["gml", "graphml", "all is the default"],
)
def test_both_formats_give_one_result(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    there, back = topology_of(tmp_path / name).edges
    assert (there, back[:2]) == (("Paris 1e3", "New York", 20, 0.5, 1e6, None), ("New York", "Paris 1e3"))


def test_light_in_fibre_gives_the_missing_times_only_on_request(tmp_path):
    """Paris and New York are 5,837 km apart."""
    (path := tmp_path / "a.gml").write_text(re.sub(r"round_trip_ms \w+|loss \S+", "", GML))
    with pytest.raises(sim.BadSetting, match=r'has no time.*latencies="fibre"'):
        sim.SimConfig(topology=path)
    assert sim.SimConfig(topology=path, latencies="fibre").topology.edges[0].round_trip_ms == pytest.approx(
        58.4, abs=0.1
    )
    graph = nx.Graph([("Paris", "hub"), ("hub", "Lyon", {"round_trip_ms": 5})])
    graph.add_node("Paris", lat=48.85, lon=2.35)
    with pytest.raises(sim.BadSetting, match="a latitude and a longitude in degrees: hub, Lyon"):
        sim.SimConfig(topology=graph, latencies="fibre")
    graph.add_node("hub", lat=47.85, lon=2.35)
    table = sim.sweep({"topology": [graph]}, [0], latencies="fibre", faults=0, clients=1, operations=20, jobs=1)
    assert not sim.replay(table, jobs=1)["differs"].any()
    with pytest.raises(sim.BadSetting, match="needs a graph with coordinates"):
        sim.SimConfig(latencies="fibre")


@pytest.mark.parametrize("fault", ["split Ada n0 | n1 n2 n3 Bob", "cut Ada - n0", "cut Ada"])
def test_a_fault_on_a_graph_can_name_writers(fault):
    async def program(cluster):
        clients = [await cluster.client(name, strict=True) for name in ("Ada", "Bob")]
        await asyncio.sleep(2)
        ends = await asyncio.gather(*(each.set("k", b"v") for each in clients), return_exceptions=True)
        return [isinstance(end, Exception) for end in ends]

    graph = nx.path_graph(["client 1", "n0", "n1", "n2", "n3", "client 2"])
    nx.set_edge_attributes(graph, 20, "round_trip_ms")
    timeline = f"at 1 s {fault}; never heal"
    run = sim.run(program=program, writers=["Ada", "Bob"], topology=graph, timeline=timeline)
    assert run.value == [True, False]
    if "n0" in fault:
        assert "cut" in [text.get_text() for text in run.plot_graph().get_legend().get_texts()]


def test_the_order_of_a_files_edges_does_not_count(tmp_path):
    nodes = "node [ id 0 ] node [ id 1 ] node [ id 2 ]"
    edges = [f"edge [ source {a} target {b} round_trip_ms 5 ]" for a, b in ("01", "02", "21")]
    for name, listed in (("a.gml", edges), ("b.gml", edges[::-1])):
        (tmp_path / name).write_text(f"graph [ {nodes} {' '.join(listed)} ]")
    assert topology_of(tmp_path / "a.gml") == topology_of(tmp_path / "b.gml")
