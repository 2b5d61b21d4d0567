"""The commands print and save the same figures as `summary`."""

import re
import shlex
from pathlib import Path

import pytest

import sim
from sim.__main__ import main
from sim.protocol.campaign import Verdicts

GUIDE = (Path(__file__).parents[3] / "docs/simulator/runs.md").read_text(encoding="utf-8")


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
    reads, writes = re.findall(r"(?:reads|writes) +(\d+) +([\d.]+) +([\d.]+) ms", printed)
    assert int(reads[0]) + int(writes[0]) == row["ops"]
    assert sum(round(int(count) * float(share)) for count, share, _ in (reads, writes)) == row["ok"] + row["miss"]
    assert reads[2] == f"{row['read_p50_ms']:.2f}"
    assert re.search(r"1.00 s to .* s: crash, n1", printed)
    assert "round trips of 80 ms" in printed


def test_the_report_has_the_calls_and_medians_of_the_summary(tmp_path):
    assert main(["report", "--start", "1", "--count", "1", "--out", str(tmp_path / "report.html")]) == 0
    rows = re.findall(r"<tr><td>(?:read|write)</td><td>(.*?)</td></tr>", (tmp_path / "report.html").read_text())
    reads, writes = (row.split("</td><td>") for row in rows)
    summary = sim.run(seed=1).summary()
    assert sum(map(int, reads[:-3] + writes[:-3])) == summary["ops"]
    assert [reads[-3], writes[-3]] == [f"{summary['read_p50_ms']:.1f}", f"{summary['write_p50_ms']:.1f}"]


@pytest.mark.parametrize(
    ("words", "says"), [("--seed 1 --wobble 0.1", "--wobble"), ("x", "whole number"), ("--seed 1 2", "one seed")]
)
def test_a_wrong_word_is_named(capsys, words, says):
    with pytest.raises(SystemExit, match="2"):
        main(["run", *words.split()])
    assert says in capsys.readouterr().err.splitlines()[-1]


def test_scenarios_for_users_come_first(capsys):
    assert main(["scenarios"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:4]] == ["first", "rack", "zones"]


def test_the_two_liars_of_the_guide_cause_a_wrong_value(capsys):
    (words,) = re.findall(r"python -m sim (run .*--beyond-f.*)", GUIDE)
    assert main(shlex.split(words, comments=True)) == 1
    assert "freshness: " in capsys.readouterr().out


def test_a_run_without_arguments_prints_the_text_of_the_guide(capsys):
    """The figures change with each change of the protocol, so only the words have to match."""
    assert main(["run"]) == 0
    printed = capsys.readouterr().out.partition("replay: ")[0].strip()
    assert re.sub(r"[\d. ]+", " ", printed) in re.sub(r"[\d. ]+", " ", GUIDE)
    longest_ms = float(re.search(r"The longest took ([\d.]+) ms", printed)[1])
    assert 1500 < longest_ms < 5000  # The partition lasts 2 s, and a call times out after 5 s.


def test_run_counts_the_lies_of_the_table_and_changes_nothing(capsys):
    assert main(shlex.split("run 1 --liars 1 --lies forged --faults 0 --operations 20")) == 0
    printed = capsys.readouterr().out
    run = sim.run(seed=1, liars=1, lies=["forged"], faults=0, operations=20)
    lies, answers = map(int, re.search(r"(\d+) of (\d+) answers", printed).groups())
    assert 0 < len(run.lies) == lies < answers
    assert printed.endswith(f"replay: {run.command}\ndigest {run.digest}\n")


@pytest.mark.parametrize("faults", [0, 5])
def test_a_sweep_says_what_its_seeds_chose(tmp_path, capsys, faults):
    also = ["crash" if faults else "delete"]
    words = f"sweep --liars 0 --faults {faults} --also {also[0]} --operations 10 --count 1 --out"
    assert main([*words.split(), str(tmp_path / "runs.csv")]) == 0
    assert ("--faults 0 switches that off" in capsys.readouterr().out) == bool(faults)
    plan = sim.run(liars=0, faults=faults, also=also, operations=10).plan
    (row,) = sim.read_table(tmp_path / "runs.csv").itertuples()
    assert (row.chosen_topology, row.chosen_features) == (plan.topology, ",".join(plan.features))


def test_a_sweep_and_its_plot_count_the_runs_that_a_violation_stopped(tmp_path, capsys):
    words = shlex.split("sweep --beyond-f --liars 0 3 --lies stale --faults 0 --operations 60 --count 1 --plot")
    assert main([*words, str(tmp_path / "plot.svg")]) == 1
    assert "availability lacks 1 of 2 runs" in capsys.readouterr().out
    assert "Not drawn: 1 of 2 runs" in (tmp_path / "plot.svg").read_text(encoding="utf-8")


def test_the_panels_of_a_plot_share_one_legend(tmp_path):
    words = "sweep --liars 0 1 --round-trip-ms 10 40 --count 1 --operations 40 --faults 0 --jobs 1 --plot"
    assert main([*words.split(), str(tmp_path / "plot.svg")]) == 0
    assert (tmp_path / "plot.svg").read_text(encoding="utf-8").count('id="legend_') == 1


def test_seeds_lists_its_exceptions_only_on_request(capsys):
    words = shlex.split("seeds --count 1 --script two_reports --writer-attacks lurk --operations 5")
    assert main(words) == 0
    assert len(capsys.readouterr().out.splitlines()) == 3
    assert main([*words, "--exceptions"]) == 0
    assert "integrity 1" in capsys.readouterr().out


def test_two_checkers_of_durability_give_one_verdict():
    verdicts = Verdicts()
    verdicts.add({"lasting": "evicted keys", "durability": ""})
    assert verdicts.lines() == ["durability: verdicts in 0 of 1 runs; 1 not: evicted keys"]
