"""Figures fit a column of a paper, have no overlapping text, and show no percentile of too few samples."""

import asyncio
import io
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import combinations
from types import SimpleNamespace

import matplotlib
import pandas as pd
import pytest
from matplotlib import pyplot
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.text import Text

import sim
from quorumcache import Unavailable
from quorumcache.testing import Played
from quorumcache.testing.history import Verdict
from sim.study.figures import plot_latency, plot_sweep
from sim.study.percentiles import percentile, samples_needed
from sim.study.plots import latency_of

matplotlib.use("Agg")
QUIET = sim.SimConfig(operations=30, liars=0, byzantine_writers=0, features=())
SWEEP = pd.DataFrame(
    {
        "faults": [0, 0, 10, 10] * 2,
        "nodes": [4] * 4 + [7] * 4,
        "lies": [("stale",), ("a_very_long_name_of_a_lie_with_$_and_$^",), ("silent", "slow"), ()] * 2,
        "available": [1, 1, 0.9, 0.7, 1, 1, 0.5, 0.6],
        "read_p99_ms": math.nan,
    }
)


@pytest.fixture(autouse=True)
def _close_figures() -> Iterator[None]:
    yield
    pyplot.close("all")


@pytest.fixture(scope="module")
def lossy() -> sim.Study:
    lying = QUIET.but(liars=1, lies=("stale", "silent"), keys=1)
    return sim.run(lying.but(features=("crash", "loss", "partition"), faults=4), 3)


def result_of(times_s: list[float], faults: list[tuple[float, float, str, str]] | None = None) -> SimpleNamespace:
    """Return tables in which the n-th read took n ms."""
    ops = {"start_us": [round(1e6 * s) for s in times_s], "latency_ms": range(1, len(times_s) + 1)}
    rows = [(1e6 * start, 1e6 * end, kind, target) for start, end, kind, target in faults or ()]
    return SimpleNamespace(
        ops=pd.DataFrame(ops).assign(kind="read", outcome="ok", phase="faults"),
        faults=pd.DataFrame(rows, columns=["start_us", "end_us", "kind", "target"]),
    )


def drawn_texts(ax: Axes, monkeypatch: pytest.MonkeyPatch) -> list[Text]:
    """Return the texts that really appear. Each must be inside the figure, and must not overlap another one."""
    drawn: dict[Text, None] = {}
    draw = Text.draw

    def drawing(text: Text, renderer: object) -> None:
        if text.get_visible() and text.get_text():
            drawn[text] = None
        draw(text, renderer)

    with monkeypatch.context() as patch:
        patch.setattr(Text, "draw", drawing)
        ax.figure.draw_without_rendering()
    boxes = {text: Text.get_window_extent(text) for text in drawn}
    page = ax.figure.bbox.padded(1)
    assert [text for text, box in boxes.items() if not (page.contains(*box.min) and page.contains(*box.max))] == []
    # The box around a slanted text is much larger than the text.
    level = [text for text in drawn if text.get_rotation() % 90 == 0]
    assert [(a, b) for a, b in combinations(level, 2) if boxes[a].padded(-0.5).overlaps(boxes[b])] == []
    return list(drawn)


def legend_of(ax: Axes) -> set[str]:
    return {text.get_text() for text in ax.get_legend().get_texts()}


def busiest(run: sim.Study) -> int:
    return max(map(int, run.ops["id"][:15]), key=lambda number: len(run.messages_of(number)))


FIGURES: dict[str, Callable[[sim.Study], Axes]] = {
    "latency": lambda run: run.plot_latency(),
    "messages": lambda run: run.plot_messages(busiest(run)),
    "topology": lambda _: sim.run(QUIET.but(operations=1, topology="regions", nodes=7, f=2), 0).plot_topology(),
    "sweep": lambda _: plot_sweep(SWEEP, "lies", "available", by="nodes"),
}


@pytest.mark.parametrize("name", FIGURES)
def test_a_figure_fits_a_column_and_no_text_overlaps(
    name: str, lossy: sim.Study, monkeypatch: pytest.MonkeyPatch
) -> None:
    ax = FIGURES[name](lossy)
    assert ax.figure.get_figwidth() == 3.3
    assert all(7 <= text.get_fontsize() <= 8 for text in drawn_texts(ax, monkeypatch))


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(4))
def test_no_text_overlaps_in_runs_with_any_features(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    run = sim.run(sim.SimConfig(operations=40), seed)
    for ax in (run.plot_latency(), run.plot_messages(), run.plot_topology()):
        assert drawn_texts(ax, monkeypatch)


@pytest.mark.thorough
@pytest.mark.parametrize("name", FIGURES)
def test_a_figure_is_saved_as_vectors_with_fonts_that_publishers_take(name: str, lossy: sim.Study) -> None:
    figure = FIGURES[name](lossy).figure
    pdf, svg = io.BytesIO(), io.BytesIO()
    figure.savefig(pdf, format="pdf")
    figure.savefig(svg, format="svg")
    assert b"/MediaBox [ 0 0 237.6 " in pdf.getvalue()
    assert b"/FontFile2" in pdf.getvalue()
    assert b"/Type3" not in pdf.getvalue()
    assert b"/Subtype /Image" not in pdf.getvalue()
    assert b"<image" not in svg.getvalue()


@pytest.mark.thorough
def test_labels_move_apart_again_when_the_figure_shrinks(lossy: sim.Study, monkeypatch: pytest.MonkeyPatch) -> None:
    ax = lossy.plot_messages(busiest(lossy), pyplot.subplots(figsize=(14, 5), layout="constrained")[1])
    assert {text.get_fontsize() for text in drawn_texts(ax, monkeypatch)} <= {9.5, 10, 12}, "the caller's style counts"
    ax.figure.set_figwidth(10)
    assert drawn_texts(ax, monkeypatch)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["latency", "messages", "sweep"])
def test_the_entries_of_a_legend_differ_without_their_colours(name: str, lossy: sim.Study) -> None:
    lines = FIGURES[name](lossy).get_legend().get_lines()
    assert len({(line.get_linestyle(), line.get_marker(), line.get_linewidth()) for line in lines}) == len(lines) > 1


def test_a_percentile_needs_five_samples_on_each_side() -> None:
    assert [samples_needed(share) for share in (0.1, 0.5, 0.9, 0.99, 0.999)] == [50, 10, 50, 500, 5000]
    assert math.isnan(percentile(range(499), 0.99))
    assert percentile(range(500), 0.99) == 495


@pytest.mark.parametrize(("count", "names"), [(9, ""), (49, "median"), (499, "median p90"), (500, "median p90 p99")])
def test_a_plot_shows_only_percentiles_with_enough_samples(count: int, names: str) -> None:
    assert legend_of(plot_latency(result_of([i / 100 for i in range(count)]))) == {
        "read",
        *(f"read {name}" for name in names.split()),
    }


def test_an_interval_with_few_samples_has_no_step() -> None:
    ax = plot_latency(result_of([i / 100 for i in range(20)] + [9.0, 9.5, 10.0]), bins=2)
    assert [value for value in ax.lines[1].get_ydata() if not math.isnan(value)] == [11, 11]


def test_no_step_crosses_the_start_of_a_fault_or_a_pause() -> None:
    starts_s = [i / 100 for i in (*range(35), *range(900, 915))]
    steps = plot_latency(result_of(starts_s, [(0.145, 10, "cut", "n0")])).lines[1].get_xydata()
    assert [at_s for at_s, ms in steps if not math.isnan(ms)] == pytest.approx([0, 0.14, 0.15, 0.34, 9, 9.14])


def test_a_plot_of_many_calls_keeps_the_slowest() -> None:
    result = result_of([i / 1000 for i in range(7000)])
    result.ops.loc[[3001, 3002], "latency_ms"] = [90_000, 80_000]
    shown_ms = plot_latency(result).lines[0].get_ydata()
    assert {90_000, 80_000} <= set(shown_ms)
    assert len(shown_ms) <= 3000


def test_faults_that_overlap_get_their_names_in_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = [(1, 4, "cut", "n0"), (1, 4, "cut", "n1"), (2, 3, "kill", "n2"), (9.9, 10, "pause", "n3")]
    ax = plot_latency(result_of([0, 5, 10], faults))
    assert {"cut n0 n1", "kill n2", "pause n3"} <= {text.get_text() for text in drawn_texts(ax, monkeypatch)}


def test_the_whole_name_of_a_partition_is_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    sides = "client 1 ada n0 | client 2 client 3 bob n1 n2 n3"
    ax = plot_latency(result_of([0, 5, 10], [(1, 4, "split", sides)]))
    assert f"split {sides}" in {text.get_text().replace("\n", " ") for text in drawn_texts(ax, monkeypatch)}


@pytest.mark.parametrize("verb", ["split", "partition"])
def test_a_partition_has_the_users_word(verb: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run = sim.run(timeline=f"at 0.1 s {verb} n0 | n1 n2 n3; at 0.3 s end  # a partition", clients=1)
    assert f"{verb} n0 | n1 n2 n3" in {text.get_text() for text in drawn_texts(plot_latency(run), monkeypatch)}
    assert list(run.faults["kind"]) == ["split"]


def test_more_reads_do_not_hide_that_reads_and_writes_have_slowed() -> None:
    calls = [("read", 1), ("write", 10), ("write", 10)] * 15 + [("read", 2), ("read", 2), ("write", 20)] * 15
    result = result_of([i / 10 for i in range(90)], [(4.45, 9, "cut", "n0")])
    result.ops[["kind", "latency_ms"]] = calls
    result.ops["latency_ms"] = result.ops["latency_ms"].astype(float)
    _, reads, _, writes, *_ = plot_latency(result, quantiles=[0.5]).lines
    assert [[ms for ms in line.get_ydata() if ms > 0] for line in (reads, writes)] == [[1, 1, 2, 2], [10, 10, 20, 20]]


async def _two_writers(cluster: sim.SimulatedCluster) -> None:
    ada, bob = await cluster.client("ada"), await cluster.client("bob")
    await ada.set("stock", b"$3^$")
    await bob.get("stock")
    await asyncio.sleep(2)
    with suppress(Unavailable):
        await ada.get("stock")


def test_a_short_history_has_lanes_values_outcomes_and_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    timeline = "at 1 s partition ada n0 | n1 n2 n3; at 30 s heal"
    ax = sim.run(program=_two_writers, writers=["ada", "bob"], timeline=timeline).plot()
    texts = {text.get_text().replace("\n", " "): text for text in drawn_texts(ax, monkeypatch)}
    assert "partition ada n0 | n1 n2 n3" in texts
    calls = [texts[text] for text in ("write stock = $3^$", "read stock = $3^$", "read stock: failed")]
    assert not any(call.get_parse_math() for call in calls)
    (left, first), (right, second), (left_again, third) = (call.get_position() for call in calls)
    assert left == left_again < texts["ada"].get_position()[0] < right < texts["bob"].get_position()[0]
    assert first < second < third


def test_a_narrow_history_keeps_the_name_of_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    ax = Figure(figsize=(4, 3), layout="constrained").add_subplot()
    Played([], [(0, 1000, "lie", f"n{node}", "stale") for node in range(3)], [], Verdict()).plot(ax)
    assert "let n0 n1 n2 lie stale" in {text.get_text() for text in drawn_texts(ax, monkeypatch)}


@pytest.mark.parametrize("count", [0, 3, 20_000])
def test_a_history_of_any_length_is_readable_and_shows_a_wrong_read(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    same = {"kind": "read", "namespace": "default", "key": "k", "field": "", "value": "v", "outcome": "ok"}
    rows = [{"id": i, "client": i % 30, "start_us": 900 * i, "end_us": 900 * i + 500, **same} for i in range(count)]
    faults = [(0, 1000, "kill", f"n{node}", "") for node in (0, 1)]
    ax = Played(rows, faults, [], Verdict(marks={1: "stale"})).plot()
    texts = {text.get_text() for text in drawn_texts(ax, monkeypatch)}
    assert "kill n0 n1" in texts
    assert ("wrong result" in texts, "read k = v: STALE" in texts) == (count > 0, count == 3)
    assert len(ax.patches) < 7000
    assert ax.figure.get_figheight() < 4


def test_a_sweep_shows_the_mean_of_its_runs() -> None:
    ax = plot_sweep(SWEEP, "faults", "available", by="nodes")
    assert [list(line.get_ydata()) for line in ax.lines] == [[1, pytest.approx(0.8)], [1, pytest.approx(0.55)]]
    assert legend_of(ax) == {"nodes = 4", "nodes = 7"}


def test_a_sweep_draws_each_point_and_bar_at_its_own_x() -> None:
    sizes = [2, 3, 5, 1000]
    table = pd.DataFrame([{"size": size, "liars": liars, "ms": size + liars} for size in sizes for liars in (0, 1)])
    ax = plot_sweep(table, "size", "ms", by="liars")
    assert [list(line.get_xdata()) for line in ax.lines] == [sizes] * 2
    assert [[bar[0][0] for bar in bars.get_segments()] for bars in ax.collections] == [sizes] * 2


def test_a_latency_of_zero_is_inside_the_plot() -> None:
    ops = pd.DataFrame({"kind": "read", "start_us": [1, 2, 3], "latency_ms": [0, 2, 30], "outcome": "failed"})
    ax = latency_of(ops, pd.DataFrame(columns=["start_us", "end_us", "kind", "target"]))
    assert all(ax.bbox.contains(*point) for point in ax.transData.transform(ax.lines[0].get_xydata()))


def test_bad_arguments_get_a_clear_error_and_open_no_figure(lossy: sim.Study) -> None:
    for wrong, message in (
        (lambda: plot_sweep(SWEEP, "fault", "available"), "no column 'fault'; choose from faults"),
        (lambda: plot_sweep(SWEEP, "faults", "read_p99_ms"), "too few operations"),
        (lambda: lossy.plot_latency(kind="reads"), "choose from read"),
        (lambda: lossy.plot_latency(quantiles=[99]), "such as 0.99"),
    ):
        with pytest.raises(sim.BadSetting, match=message):
            wrong()
    assert pyplot.get_fignums() == []
