"""The result of a grader, and the picture of the run that breaks a solution."""

from __future__ import annotations  # noqa: TID251

import io
import textwrap
import traceback
from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from matplotlib.figure import Figure

#: Lengths are pixels on the screen.
_WIDTH, _LANE_HEIGHT, _HEAD_HEIGHT, _NAMES_WIDTH = 880, 48, 78, 70
_LOOKS: Final = {False: ("#0072B2", "#eaf4fa"), True: ("#B00020", "#fdecee")}


class Move(NamedTuple):
    """One step of a run. `notes` has a text for each party that takes part, and `arrows` go from one to another."""

    notes: dict[str, str]
    arrows: tuple[tuple[str, str], ...] = ()
    #: The parties whose note is a lie or a mistake.
    wrong: tuple[str, ...] = ()


@dataclass(frozen=True, repr=False)
class Grade:
    """The result of a grader. `flaw` says what went wrong in the shortest run that breaks the solution.

    That run is in `moves`, and a notebook shows it as a picture. `runs_count` runs were tried.
    """

    runs_count: int
    flaw: str = ""
    parties: tuple[str, ...] = ()
    moves: tuple[Move, ...] = ()

    @property
    def has_passed(self) -> bool:
        """Whether no run has broken the solution."""
        return not self.flaw

    def figure(self) -> Figure:
        """Return a picture of the run, with a line for each party. Time goes to the right."""
        from matplotlib.figure import Figure

        lane_height = _LANE_HEIGHT * (2 if len(self.parties) < 3 else 1)
        height = _HEAD_HEIGHT + lane_height * len(self.parties)
        figure = Figure((_WIDTH / 72, height / 72))
        ax = figure.add_axes((0, 0, 1, 1), xlim=(0, _WIDTH), ylim=(height, 0))
        ax.axis("off")
        words: dict[str, Any] = {"va": "center", "size": 13, "parse_math": False}
        headline = textwrap.fill(repr(self), 95, max_lines=2)
        large: dict[str, Any] = words | {"size": 15, "weight": "bold"}
        ax.text(4, 26, headline, **large, color=_LOOKS[not self.has_passed][0])
        ys = {party: _HEAD_HEIGHT + lane_height * (row + 0.5) for row, party in enumerate(self.parties)}
        for party, y in ys.items():
            ax.text(4, y, party, weight="bold", **words)
            ax.plot([_NAMES_WIDTH, _WIDTH], [y, y], color="#bbbbbb", lw=1, zorder=0)
        width = (_WIDTH - _NAMES_WIDTH) / max(3, len(self.moves))
        for number, move in enumerate(self.moves):
            x = _NAMES_WIDTH + width * (number + 0.5)
            ax.text(x, _HEAD_HEIGHT - 10, f"step {number + 1}", color="#707070", ha="center", **words)
            for party, note in move.notes.items():
                edge, fill = _LOOKS[party in move.wrong]
                box = {"boxstyle": "round", "fc": fill, "ec": edge, "lw": 1 + (party in move.wrong)}
                ax.text(x, ys[party], note, ha="center", bbox=box, **words)
            for source, target in move.arrows:
                arrow = {"arrowstyle": "-|>", "color": "#555555", "mutation_scale": 16, "shrinkB": 0}
                ends = (x, ys[target] + (24 if ys[source] > ys[target] else -24)), (x - width / 3, ys[source])
                ax.annotate("", *ends, arrowprops=arrow, zorder=1)
        return figure

    def __repr__(self) -> str:
        return f"Failed: {self.flaw}" if self.flaw else f"Passed: none of {self.runs_count:,} runs breaks your code."

    def _repr_mimebundle_(self, **_options: object) -> tuple[dict[str, str], dict[str, Any]]:
        if self.has_passed:
            return {}, {}
        self.figure().savefig(data := io.BytesIO(), format="png", dpi=144)
        return {"image/png": b64encode(data.getvalue()).decode()}, {"image/png": {"width": _WIDTH}}


def text_of_error(error: Exception) -> str:
    """Return the flaw of a solution that has raised `error`."""
    place = traceback.extract_tb(error.__traceback__)[-1]
    where = "" if Path(place.filename).parent == Path(__file__).parent else f" in line {place.lineno}"
    return f"Your code raises {type(error).__name__}{where}: {error}"
