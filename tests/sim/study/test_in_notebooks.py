"""The simulator copes with what notebooks, pandas, MathJax and LaTeX do to its input and output."""

import io
import subprocess
import sys
from pathlib import Path
from xml.dom import minidom

import matplotlib
import pandas as pd
import pytest
from matplotlib import pyplot
from matplotlib.texmanager import TexManager

import sim
from sim.protocol.checkers.base import describe
from sim.study.canvas import short

matplotlib.use("Agg")
SMALL = {"faults": 0, "operations": 5}


def test_a_whole_float_is_the_same_seed_as_its_integer() -> None:
    row = pd.Series({"seed": 2, "available": 0.5})
    assert sim.run(seed=row["seed"], **SMALL).raw.digest == sim.run(seed=2, **SMALL).raw.digest


@pytest.mark.thorough
def test_workers_do_not_run_the_file_of_an_interactive_window(tmp_path: Path) -> None:
    cell = "import sim\nprint(len(sim.sweep({'faults': [0]}, [0], operations=5, jobs=2, progress=False)))\n"
    (file := tmp_path / "study.py").write_text(cell)
    command = [sys.executable, "-c", f"__file__ = {str(file)!r}\n{cell}"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "1\n"


def test_a_slowed_client_can_be_healed_by_its_name() -> None:
    run = sim.run(timeline="at 0.2 s slow client 1 by 50 ms; at 0.5 s heal client 1; at 0.6 s end")
    assert list(run.faults["end_us"] - run.faults["start_us"]) == [300_000]


def test_a_violation_names_the_time_of_a_late_call() -> None:
    run = sim.run(workload=lambda draw: [sim.Call(1, "write", "a")], faults=0, seed=1)
    op = run.raw.op(int(run.ops.query("phase == 'faults'")["id"].iloc[-1]))
    op.start_us += 3600 * 10**6
    assert ", 3601" in describe(op)


def test_mathjax_leaves_the_summary_of_a_run_alone() -> None:
    assert "mathjax_ignore" in sim.run(**SMALL)._repr_html_()


def test_latex_gets_no_value_and_no_command_in_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    async def program(cluster):
        await (await cluster.client()).set("k", rb"R&D \input{x}")

    typeset = []
    measure = classmethod(lambda _, text, *arguments, **options: typeset.append(text) or (10, 10, 0))
    monkeypatch.setattr(TexManager, "get_text_width_height_descent", measure)
    with pyplot.rc_context({"text.usetex": True}):
        ax = sim.run(program=program, faults=0).plot()
        for text in ax.texts:
            text.get_window_extent()
        assert short(r"R&D \a") == r"R\&D \textbackslash{}a"
    pyplot.close(ax.figure)
    assert any("input" in text.get_text() for text in ax.texts)
    assert not any("input" in text for text in typeset)


def test_a_control_character_in_a_name_leaves_an_svg_file_valid() -> None:
    ax = sim.plot_sweep(pd.DataFrame({"value": ["\x1b[31mred", "plain"], "ok": [1, 2]}), "value", "ok")
    ax.figure.savefig(file := io.BytesIO(), format="svg")
    pyplot.close(ax.figure)
    assert minidom.parseString(file.getvalue()).documentElement.tagName == "svg"


def test_a_plot_tells_the_loser_of_a_race_from_the_winner() -> None:
    async def program(cluster):
        for writer in ("ada", "bob"):
            await (await cluster.client(writer, namespace="exact", serializer="str")).add("leader", writer)

    ax = sim.run(program=program, writers=["ada", "bob"], faults=0).plot()
    pyplot.close(ax.figure)
    assert ["no change" in text.get_text() for text in ax.texts] == [False, True]
