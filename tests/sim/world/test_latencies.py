"""Tables of latencies are read in the forms that people have them, and decide the network of a run."""

import json
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

import sim
from quorumcache.errors import Misuse
from sim.base.latencies import latencies_of

PAIRS = {("a", "b"): 12.5, ("a", "c"): 30, ("b", "c"): 20}


def round_trips(latencies: Any) -> list[float | None]:
    table = sim.SimConfig().but(latencies=latencies).latencies
    return [table.round_trip_ms(*pair) for pair in ("ab", "ba", "ac", "cb")]


@pytest.mark.parametrize(
    "text",
    [
        "from,to,ms\na,b,12.5\na,c,30\nb,c,20\n",
        "a,b,12.5\na,c,30\nb,c,20",
        "sep=;\r\nfrom;to;ms;\r\na;b;12,5;\r\n;;;\r\na;c;30 ms;\r\nb;c;20;\r\n",
        "# measured\n\ta\tb\tc\na\t-\t12.5\t30\nb\t\t\t20\n",
        "Our offices\nfrom,to,ms\na,b,1.25E+01\nA,c,30\nB,C,20\n",
        "Round trip (ms),To,From\n12.5,b,a\n30,c,a\n20,c,b\n",
        "Offices,May,,\nid,from,to,round trip\n1,a,b,12.5\n2,a,c,30\n3,b,c,20\n",
        "Offices,,\n,b,c\na,12.5,30\nb,,20\n",
        "from,to,latency_us\na,b,12500\na,c,30000\nb,c,20 ms\n",
        "id,from,to,RTT (s)\n1,a,b,0.0125\n2,a,c,0.030\n3,b,c,0.02\n",
        "here,there,avgDelayNs\na,b,12500000\na,c,3e7\nb,c,2e7\n",
        "Ping [µs],b,c\na,12500,30000\nb,-,20000\n",
        "delay (s),b,c\na,0.0125,0.03\nb,,0.02\n",
        "time_us,b,c\na,12500,30000\nb,,20000\n",
        "US latency,b,c\na,12.5,30\nb,,20\n",
        "US RTT,b,c\na,12.5,30\nb,,20\n",
        "Latency between US regions,b,c\na,12.5,30\nb,,20\n",
        "Ada's latency,b,c\na,12.5,30\nb,,20\n",
        "Latency (AWS),b,c\na,12.5,30\nb,,20\n",
        "RTT (p50),b,c\na,12.5,30\nb,,20\n",
        "RTT (min),b,c\na,12.5,30\nb,,20\n",
        "Latency (us-east-1),b,c\na,12.5,30\nb,,20\n",
        "Offices\n# from,to,rtt_s\na,b,0.0125\na,c,0.03\nb,c,0.02\n",
        "Offices,,\n# from,to,rtt_s\na,b,0.0125\na,c,0.03\nb,c,0.02\n",
        "# from,to,rtt_s\na,a,nan\na,b,0.0125\na,c,0.03\nb,c,0.02\n",
        "# ,b,c\na,12.5,30\nb,,20\n",
        "# from,to,rtt_s\na,b,0.0125\na,c,0.03\nb,c,0.02\n",
        "# May\n#here,there,delay (s)\n# a,d,1\na,b,0.0125\na,c,0.03\nb,c,0.02\n",
        "# Ada, May, a ping every 5 s\na,b,12.5\na,c,30\nb,c,20\n",
        "# from,to,rtt_s\nfrom,to,ms\na,b,12.5\na,c,30\nb,c,20\n",
        "from,to,latency_measured\na,b,12.5\na,c,30\nb,c,20\n",
        "# rtt_s,a,b,c\na,0,0.0125,0.03\nb,0.0125,0,0.02\n",
        "from,to,rtt_ms,rtt_us\na,b,12.5,12500\na,c,30,3e4\nb,c,20,2e4\n",
        "S/D,b,c\na,12.5,30\nb,,20\n",
        "FROM,TO,LATENCY_US\na,b,12500\na,c,30000\nb,c,20000\n",
        "Source,b,c\na,12.5,30\nb,,20\n",
    ],
)
def test_a_file_may_be_a_list_or_a_matrix(tmp_path: Path, text: str) -> None:
    (tmp_path / "t.csv").write_bytes(text.encode("utf-8-sig"))
    assert round_trips(tmp_path / "t.csv") == [12.5, 12.5, 30, 20]


def test_a_point_that_may_separate_thousands_is_not_guessed(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("a;b;1.130\na;c;2,5\n")
    with pytest.raises(sim.BadSetting, match="read in two ways"):
        round_trips(tmp_path / "t.csv")


def test_the_column_of_times_is_not_guessed() -> None:
    with pytest.raises(sim.BadSetting, match="The columns are from, to, p50, p99"):
        round_trips(pd.DataFrame([("a", "b", 1, 2)], columns=["from", "to", "p50", "p99"]))


@pytest.mark.parametrize("column", ["latency_ticks", "distance km"])
def test_an_unknown_unit_gives_a_warning(column: str, caplog: pytest.LogCaptureFixture) -> None:
    assert round_trips(pd.DataFrame([("a", "b", 1)], columns=["from", "to", column]))[0] == 1
    assert "is read as milliseconds" in caplog.text


def test_dicts_and_data_frames_give_the_same_table() -> None:
    listed = pd.DataFrame([(*pair, ms) for pair, ms in PAIRS.items()], columns=["from", "to", "ms"])
    for source in (PAIRS, listed, listed.pivot(index="from", columns="to", values="ms")):
        assert round_trips(source) == [12.5, 12.5, 30, 20]


def test_processes_take_their_places_in_turn_and_each_direction_has_its_time() -> None:
    places = {"places": ["East US", "Japan East"], "client_places": ["West Europe"]}
    run = sim.run(latencies="azure", **places, features=[], operations=1, clients=1, keys=1, byzantine_writers=0)
    assert not run.violations
    assert [place for _, place in run.graph.nodes(data="place")] == ["East US", "Japan East"] * 2 + ["West Europe"]
    assert [run.graph.edges[pair]["latency_us"] for pair in ((0, 4), (4, 0), (0, 2))] == [42_500, 43_500, 200]


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"latencies": "aws"}, "no such file"),
        ({"latencies": 7}, "a CSV or JSON file, a DataFrame"),
        ({"latencies": {}}, "1 to 100 places"),
        ({"latencies": {("a", "b"): -1}}, "not a number from 0"),
        ({"latencies": {("a", "b"): "1,200"}}, "read in two ways"),
        ({"latencies": [("a", "b", 1), ("a", "b", 2)]}, "two different times"),
        ({"latencies": {("a", "b"): 1, ("a", "c"): 1}}, "no time between 'b' and 'c'"),
        ({"latencies": PAIRS, "places": ["d"]}, "'d' does not exist"),
        ({"places": ["a"]}, "or a table of latencies"),
    ],
)
def test_a_bad_table_gets_a_clear_error(settings: Any, says: str) -> None:
    with pytest.raises(sim.BadSetting, match=says):
        sim.SimConfig().but(**settings)


NESTED = {"home": {"home": None, "office": 12, "cloud": 30.5}, "office": {"cloud": 20}}
IN_SECONDS = {"home": {"office": 0.012, "cloud": 0.0305}, "office": {"cloud": 0.02}}


@pytest.mark.parametrize(
    "matrix",
    [NESTED, {"metadata": {"unit": "milliseconds"}, "data": NESTED}, {"metadata": {"unit": "s"}, "data": IN_SECONDS}],
)
def test_a_matrix_may_be_a_nested_dict_or_a_json_file(matrix, tmp_path):
    (file := tmp_path / "matrix.json").write_text(json.dumps(matrix, indent=1), encoding="utf-8-sig")
    expected = (("home", "office", 12), ("home", "cloud", 30.5), ("office", "cloud", 20))
    assert latencies_of(matrix).round_trips == latencies_of(file).round_trips == expected


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{"a": {"b": 1,}}', "not valid JSON.*line 1"),
        ('{"a": 80}', "give each place its round trips"),
        ("[[0, 80]]", "give each place its round trips"),
        ('{"a": {"b": -1}}', "from 'a' to 'b'.*not a number"),
        ('{"a": {"b": true}}', "not a number"),
        ('{"a": {"b": 1}, "a": {"c": 2}}', "'a' stands twice"),
        ('{"metadata": {"unit": "km"}, "data": {"a": {"b": 1}}}', "the unit 'km' is unknown"),
    ],
)
def test_a_bad_json_matrix_is_refused_with_its_cause(text, problem, tmp_path):
    (file := tmp_path / "matrix.json").write_text(text, encoding="utf-8")
    with pytest.raises(Misuse, match=problem):
        latencies_of(file)


@pytest.mark.parametrize(
    ("notes", "round_trip_ms"),
    [
        ({"unit": "s", "metadata": {"tool": "ping"}}, 2000),
        ({"metadata": {"Units": "s"}}, 2000),
        ({"units": "us"}, 0.002),
        ({"units": "metric"}, 2),
        ({"interval": {"every": 5, "unit": "s"}}, 2),
    ],
)
def test_a_json_matrix_has_its_own_unit_and_no_other(notes: dict[str, Any], round_trip_ms: float) -> None:
    assert latencies_of({**notes, "data": {"a": {"b": 2}}}).round_trip_ms("a", "b") == round_trip_ms
