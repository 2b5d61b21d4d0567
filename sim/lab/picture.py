"""Draws a lab: writers, nodes and the reader, with each node's answer on its arrow."""

import io
from typing import Any, Final

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.patches import FancyArrowPatch, FancyBboxPatch
from matplotlib.textpath import text_to_path

from sim.lab.keys import NOTHING
from sim.lab.lies import deed_of
from sim.lab.live import DONE, LAB_WRITERS, READER, LiveCluster, NodeView, Write
from sim.lab.vote import AGREES, OUTVOTED, REJECTED, REPAIRED, Answer, Vote

#: All lengths are pixels on the screen, from the top left corner. The file has twice as many.
WIDTH: Final = 880
HEIGHT: Final = 290
#: The left and right edge of each column of boxes.
_WRITERS_X: Final = (4, 128)
_NODES_X: Final = (200, 410)
_READER_X: Final = (706, 876)
#: An answer's arrow is level up to here, and then turns towards the reader.
_BEND_X: Final = 650
_FIRST_NODE_Y: Final = 66
_ROW_HEIGHT: Final = 64
_WRITERS_Y: Final = (114, 210)
_READER_Y: Final = 162
#: Each colour comes with a word or a kind of line, so that the picture works in grey too.
_INK, _GREY, _BLUE, _GREEN, _ORANGE, _RED = "#1c1c1c", "#707070", "#0072B2", "#007A59", "#B84A00", "#B00020"
_FILLS: Final = {_INK: "white", _GREY: "#eeeeee", _BLUE: "#eaf4fa", _GREEN: "#e8f5f0", _ORANGE: "#fdf0e6", _RED: _RED}
#: A value that is too long for its place gets smaller letters, down to this size. Then it loses its end.
_SIZE_MIN: Final = 9
_MARGIN: Final = 8


def png_of(cluster: LiveCluster) -> bytes:
    """Return the picture of `figure_of` as a file."""
    data = io.BytesIO()
    with style.context("default"):
        figure_of(cluster).savefig(data, format="png", dpi=144)
    return data.getvalue()


def figure_of(cluster: LiveCluster) -> Figure:
    """Return a picture of the last writes, the nodes, and the last read."""
    nodes = cluster.nodes
    vote = cluster.vote
    f = cluster.config.f
    height = HEIGHT + _ROW_HEIGHT * max(0, len(nodes) - 4)
    figure = Figure((WIDTH / 72, height / 72))
    ax = figure.add_axes((0, 0, 1, 1), xlim=(0, WIDTH), ylim=(height, 0))
    ax.axis("off")
    in_order = sorted(nodes, key=lambda name: name in cluster.with_bob)
    rows = {name: _FIRST_NODE_Y + _ROW_HEIGHT * row for row, name in enumerate(in_order)}
    links = cluster.links
    if cluster.with_bob:
        _draw_split(ax, rows[cluster.with_bob[0]] - _ROW_HEIGHT / 2, height, cluster)
    for writer, y in zip(LAB_WRITERS, _WRITERS_Y, strict=True):
        _draw_writer(ax, y, writer, cluster.writes.get(writer), rows, links[writer])
    for name, node in nodes.items():
        _draw_node(ax, rows[name], name, node, vote.answers[name])
        _draw_answer(ax, rows[name], node, vote.answers[name], vote.is_wrong, is_linked=name in links[READER])
    _draw_reader(ax, vote, cluster.verifies, cluster.calls[-1].latency_ms)
    headline = vote.reason + " The read is wrong." * vote.is_wrong
    _write(ax, _WRITERS_X[0], 16, headline, _RED if vote.is_wrong else _INK, 16, ha="left", weight="bold")
    if (liars := sum(node.lie != "honest" for node in nodes.values())) > f:
        _write(
            ax, _READER_X[1], HEIGHT - 24, f"{liars} nodes lie, and the\ncluster tolerates {f}.", _ORANGE, ha="right"
        )
    if faults := "; ".join(cluster.link_faults):
        _write(ax, _READER_X[1], 38, f"{faults:.70}", _RED, 11, ha="right")
    return figure


def _draw_split(ax: Axes, y: float, height: int, cluster: LiveCluster) -> None:
    """Draw a border above Bob and the nodes below `y`. It goes on around the side that the reader cannot reach."""
    between_y = sum(_WRITERS_Y) / 2
    right = _NODES_X[1] + 14
    reached = set(cluster.links[READER])
    reaches_bob, reaches_ada = bool(reached & set(cluster.with_bob)), bool(reached - set(cluster.with_bob))
    looks: dict[str, Any] = {"color": _RED, "lw": 2, "ls": "--"}
    ax.plot([0, _WRITERS_X[1] + 8, _NODES_X[0] - 8, right], [between_y, between_y, y, y], **looks)
    ax.plot(
        [right, right], [y if reaches_ada else _FIRST_NODE_Y - _ROW_HEIGHT / 2, y if reaches_bob else height], **looks
    )
    _write(ax, _WRITERS_X[0], _WRITERS_Y[1] + 56, "Bob's side\nof the split", _RED, ha="left")
    if reaches_ada and reaches_bob:
        _write(ax, sum(_READER_X) / 2, _READER_Y - 82, "reaches both sides", _RED)


def _draw_writer(
    ax: Axes, y: float, name: str, write: Write | None, rows: dict[str, int], linked: tuple[str, ...]
) -> None:
    """Draw a writer with its last write. An arrow is left out if its link has broken after that write."""
    colour = _GREY if write is None else _BLUE if write.outcome == DONE else _ORANGE
    lines = ["is idle"] if write is None else [f"writes {write.label}", write.outcome]
    _box(ax, _WRITERS_X, y, 66, colour)
    _write(ax, sum(_WRITERS_X) / 2, y - 19, name, colour, 15, weight="bold")
    _write(ax, sum(_WRITERS_X) / 2, y + 11, "\n".join(lines), _INK)
    for node in (each for each in linked if write and each in write.reached):
        _arrow(ax, (_WRITERS_X[1], y), (_NODES_X[0], rows[node] + (y - _READER_Y) / 6), colour, 0.9)


def _draw_node(ax: Axes, y: float, name: str, node: NodeView, answer: Answer) -> None:
    is_away = node.is_stopped or node.is_cut
    is_liar = node.lie != "honest"
    colour = _GREY if is_away else _ORANGE if is_liar else _INK
    state = "stopped" if node.is_stopped else "cut off" if node.is_cut else deed_of(node.lie) if is_liar else "honest"
    looks = {"fc": "#d4d4d4", "lw": 0} if node.is_stopped else {"fc": "white", "ls": "--"} if node.is_cut else {}
    _box(ax, _NODES_X, y, 50, colour, **looks)
    _write(ax, _NODES_X[0] + 8, y - 11, name, colour, 14, ha="left", weight="bold")
    _write(ax, _NODES_X[0] + 34, y - 11, state, colour, 12, ha="left")
    verb = "hides" if is_liar and answer.flaw == "forged" else "holds"
    holds, size = _fitted(f"{verb} {node.holds}", _NODES_X, 13)
    _write(ax, _NODES_X[0] + _MARGIN, y + 11, holds, _GREY if is_away else _INK, size, ha="left")


def _draw_answer(ax: Axes, y: float, node: NodeView, answer: Answer, is_wrong: bool, *, is_linked: bool) -> None:
    left = _NODES_X[1]
    middle = (_NODES_X[1] + _BEND_X) / 2
    has_lost = answer.verdict in (OUTVOTED, REJECTED)
    winners = _RED if is_wrong else _GREEN
    colour = _GREY if answer.value is None else winners if answer.verdict == AGREES else _ORANGE if has_lost else _INK
    if answer.verdict == REPAIRED:
        colour = _BLUE
        _arrow(ax, (left + 30, y), (left, y), colour, 2.6)
    if answer.value is not None:
        value, size = _fitted(_quoted(answer.value), (left, _BEND_X), 14, "bold")
        _write(ax, middle, y - 12, value, colour, size, weight="bold")
    _write(ax, middle, y + 13, ", ".join(filter(None, (answer.flaw, answer.verdict))), colour)
    width = 2.6 if answer.verdict == AGREES else 1.4
    if answer.value is None and not is_linked and not node.is_stopped:
        ax.plot([left, left + 26], [y, y], color=colour, lw=width)
        _write(ax, left + 32, y, "//", colour, 20, weight="bold")
        left += 42
    ax.plot(
        [left, _BEND_X], [y, y], color=colour, lw=width, ls=":" if answer.value is None else "--" if has_lost else "-"
    )
    if has_lost:
        ax.plot(_BEND_X, y, "x", color=colour, ms=12, mew=3)
    elif answer.value is not None:
        _arrow(ax, (_BEND_X, y), (_READER_X[0], _READER_Y + min(60, (y - _READER_Y) / 3)), colour, width)


def _draw_reader(ax: Axes, vote: Vote, verifies: bool, latency_ms: float) -> None:
    colour = _RED if vote.is_wrong else _GREY if vote.has_failed else _GREEN
    ink, accent = ("white", "white") if vote.is_wrong else (_INK, _INK if vote.has_failed else colour)
    judgement = "an error, and no value" if vote.has_failed else "right"
    if vote.is_wrong:
        judgement = f"WRONG: it should be\n{vote.right}"
    x = sum(_READER_X) / 2
    _box(ax, _READER_X, _READER_Y, 136, colour)
    _write(ax, x, _READER_Y - 50, "Reader with verify" if verifies else "Reader", ink, 14, weight="bold")
    result, size = _fitted(_in_two_lines(vote.result), _READER_X, 19 if len(vote.result) < 12 else 15, "bold")
    _write(ax, x, _READER_Y - 18, result, accent, size, weight="bold")
    judgement, size = _fitted(judgement, _READER_X, 12.5, weight := "bold" if vote.is_wrong else "normal")
    _write(ax, x, _READER_Y + 20, judgement, accent, size, weight=weight)
    _write(ax, x, _READER_Y + 53, f"after {latency_ms:,.1f} ms", ink, 12)


def _box(ax: Axes, edges: tuple[int, int], y: float, height: float, colour: str, **looks: Any) -> None:
    looks = {"fc": _FILLS[colour], "ec": colour, "lw": 1.4, **looks}
    corner = (edges[0], y - height / 2)
    ax.add_patch(FancyBboxPatch(corner, edges[1] - edges[0], height, "round,pad=0,rounding_size=6", **looks))


def _arrow(ax: Axes, begin: tuple[float, float], end: tuple[float, float], colour: str, width: float) -> None:
    looks: dict[str, Any] = {"color": colour, "lw": width, "shrinkA": 0, "mutation_scale": 8 + 3 * width}
    ax.add_patch(FancyArrowPatch(begin, end, arrowstyle="-|>", **looks))


def _write(ax: Axes, x: float, y: float, text: str, colour: str, size: float = 13, **looks: Any) -> None:
    looks = {"ha": "center", "va": "center", **looks}
    ax.text(x, y, text, color=colour, size=size, parse_math=False, usetex=False, **looks)


def _quoted(value: str) -> str:
    return value if value == NOTHING else f"“{value}”"


def _in_two_lines(value: str) -> str:
    """Break more than two siblings in the middle."""
    siblings = value.split(" + ")
    half = (len(siblings) + 1) // 2
    return value if len(siblings) <= 2 else " + ".join(siblings[:half]) + "\n+ " + " + ".join(siblings[half:])


def _fitted(text: str, edges: tuple[int, int], size: float, weight: str = "normal") -> tuple[str, float]:
    """Return `text` and its size, so that each line fits between two edges."""
    room = edges[1] - edges[0] - 2 * _MARGIN

    def width_of(line: str) -> float:
        font = FontProperties(size=size, weight=weight)
        return text_to_path.get_text_width_height_descent(line, font, ismath=False)[0]

    lines = text.split("\n")
    size = max(_SIZE_MIN, size * min(1, room / max(1, *map(width_of, lines))))
    for number, line in enumerate(lines):
        end = min(len(line), room)
        while width_of(lines[number]) > room + 1:
            end -= 1
            lines[number] = line[:end] + "…"
    return "\n".join(lines), size
