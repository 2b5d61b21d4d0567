"""The commands print and save the same figures as `summary`."""

import re
import shlex
from pathlib import Path

import pytest

import sim
from sim.__main__ import main


def test_sweep_writes_a_table_that_replays(tmp_path):
    path = str(tmp_path / "runs.csv")
    words = "sweep --round-trip-ms 10 80 --f 1 2 --faults 0 --operations 5 --keys 1 --clients 1 --count 1 --out"
    assert main([*words.split(), path]) == 0
    table = sim.read_table(path)
    assert sorted(zip(table.config_nodes, table.round_trip_ms, strict=True)) == [(4, 10), (4, 80), (7, 10), (7, 80)]
    assert not sim.replay(table[:1], jobs=1)["differs"].any()


def test_sweep_saves_its_table_after_a_violation(tmp_path):
    words = shlex.split("sweep --majority --nodes 3 --timeline 'at 0 s corrupt n2' --count 1 --out")
    assert main([*words, str(tmp_path / "runs.csv")]) == 1
    assert list(sim.read_table(tmp_path / "runs.csv").violated) == ["integrity"]


@pytest.mark.parametrize("name", ["runs.xlsx", "nowhere/runs.csv", "folder.csv"])
def test_sweep_checks_its_file_before_it_runs(tmp_path, name):
    (tmp_path / "folder.csv").mkdir()
    assert main(["sweep", "--count", "100000", "--out", str(tmp_path / name)]) == 2


def test_run_prints_the_summary(capsys):
    outage = "at 1 s kill n0 n1; never heal"
    assert main(["run", "1", "--round-trip-ms", "80", "--timeline", outage]) == 0
    printed = capsys.readouterr().out
    row = sim.run(seed=1, round_trip_ms=80, timeline=outage).summary()
    assert sum(map(int, re.findall(r" ok: (\d+)", printed))) == row["ok"]
    assert f"availability: {row['available']:.3f}\n  read latency: median {row['read_p50_ms']:.2f} ms" in printed
    assert "round trips of 80 ms" in printed


def test_the_report_has_the_calls_and_medians_of_the_summary(tmp_path):
    assert main(["report", "--start", "1", "--count", "1", "--out", str(tmp_path / "report.html")]) == 0
    rows = re.findall(r"<tr><td>(?:read|write)</td><td>(.*?)</td></tr>", (tmp_path / "report.html").read_text())
    reads, writes = (row.split("</td><td>") for row in rows)
    summary = sim.run(seed=1).summary()
    assert sum(map(int, reads[:-3] + writes[:-3])) == summary["ops"]
    assert [reads[-3], writes[-3]] == [f"{summary['read_p50_ms']:.1f}", f"{summary['write_p50_ms']:.1f}"]


@pytest.mark.parametrize(
    ("words", "says"), [("--seed 1 --jitter 0.1", "--jitter"), ("x", "whole number"), ("--seed 1 2", "one seed")]
)
def test_a_wrong_word_is_named(capsys, words, says):
    with pytest.raises(SystemExit, match="2"):
        main(["run", *words.split()])
    assert says in capsys.readouterr().err.splitlines()[-1]


def test_scenarios_for_users_come_first(capsys):
    assert main(["scenarios"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:4]] == ["rack", "zones", "regions"]


def test_the_two_liars_of_the_guide_cause_a_wrong_value(capsys):
    guide = (Path(__file__).parents[3] / "docs/simulator/runs.md").read_text(encoding="utf-8")
    (words,) = re.findall(r"python -m sim (run .*--over.*)", guide)
    assert main(shlex.split(words, comments=True)) == 1
    assert "freshness: " in capsys.readouterr().out
