"""Shows faults and a history in a terminal or a notebook's cell, without pandas."""

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any, Final, NamedTuple

from quorumcache.core.config import Configuration
from quorumcache.testing.history import EXAMPLES_MAX, Verdict

CALLS_TABLE: Final = ("id", "time_s", "writer", "call", "key", "value", "outcome", "latency_ms")
_ROWS_MAX: Final = 20
_FAULTS_MAX: Final = 10
_CELL_CHARS_MAX: Final = 32


def fault_sentence(kind: str, target: str, detail: str) -> str:
    """Return a row of the table `faults` as `inject` takes it."""
    if kind == "lie":
        return f"let {target} lie {detail}"
    return f"{'partition' if kind == 'split' else kind} {target} {detail}".rstrip()


def counters_in(configuration: Configuration) -> tuple[str, ...]:
    """Return the namespaces in which a write adds its value."""
    return tuple(info.name for info in configuration.namespaces if info.type == "counter")


def late_write_s(configuration: Configuration) -> float:
    """Return for how long after its call a write with an unknown outcome can still replace a later one."""
    return 2 * (configuration.op_time_us + configuration.max_skew_us) / 1e6


def key_in(row: Mapping[str, Any]) -> str:
    """Return the key of a row of `ops`, with its namespace and field if it has any."""
    key: str = row["key"] if row["namespace"] == "default" else f"{row['namespace']}/{row['key']}"
    return f"{key}[{row['field'][1:]}]" if row["field"].startswith("=") else key


def short_row(row: Mapping[str, Any], callers: Mapping[int, str], verdict: Verdict) -> tuple[object, ...]:
    """Return the row of `CALLS_TABLE` for a row of `ops`."""
    key = key_in(row)
    caller = callers.get(row["client"], f"client {row['client']}")
    outcome = verdict.marks.get(row["id"], "").upper() or row["outcome"]
    latency_ms = None if row["latency_ms"] is None else round(row["latency_ms"], 1)
    return row["id"], round(row["start_us"] / 1e6, 3), caller, row["kind"], key, row["value"], outcome, latency_ms


def rows_to_show(rows: Sequence[dict[str, Any]], verdict: Verdict) -> list[dict[str, Any]]:
    """Return the first wrong rows, and the last rows."""
    wrong = [row for row in rows[:-_ROWS_MAX] if row["id"] in verdict.marks]
    return [*wrong[:EXAMPLES_MAX], *rows[-_ROWS_MAX:]]


class HistoryView(NamedTuple):
    """A verdict, the last faults, and some short `rows` of `calls_count` calls."""

    verdict: Verdict
    faults: Sequence[tuple[int, int, str, str, str]]
    rows: Sequence[tuple[object, ...]]
    calls_count: int

    def text(self) -> str:
        """Return the view for a terminal."""
        table = [list(map(_cell, row)) for row in (CALLS_TABLE, *self.rows)]
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in table]
        return "\n".join([self._heading(), "", *lines])

    def html(self) -> str:
        """Return the view for a notebook. The classes keep MathJax away from values with a dollar sign."""
        body = "".join(_html_row("td", row, is_wrong=row[0] in self.verdict.marks) for row in self.rows)
        return (
            f"<div class='tex2jax_ignore mathjax_ignore'>"
            f"<pre style='margin:0 0 1em;word-break:normal'>{escape(self._heading())}</pre>"
            f"<table><thead>{_html_row('th', CALLS_TABLE)}</thead><tbody>{body}</tbody></table></div>"
        )

    def _heading(self) -> str:
        lines = [str(self.verdict)]
        if self.faults:
            lines.append(
                "faults:"
                if len(self.faults) <= _FAULTS_MAX
                else f"the last {_FAULTS_MAX} of {len(self.faults)} faults:"
            )
        for start_us, end_us, kind, target, detail in self.faults[-_FAULTS_MAX:]:
            lines.append(f"  {start_us / 1e6:.2f} to {end_us / 1e6:.2f} s: {fault_sentence(kind, target, detail)}")
        if len(self.rows) < self.calls_count:
            lines.append(f"{len(self.rows)} of {self.calls_count:,} calls follow. The table .calls has all of them.")
        return "\n".join(lines)


def _html_row(tag: str, row: Sequence[object], *, is_wrong: bool = False) -> str:
    style = "text-align:left" + (";color:#D55E00;font-weight:bold" if is_wrong else "")
    cells = "".join(f"<{tag} style='{style}'>{escape(_cell(value))}</{tag}>" for value in row)
    return f"<tr>{cells}</tr>"


def _cell(value: object) -> str:
    text = "" if value is None else str(value)
    if len(text) > _CELL_CHARS_MAX:
        text = text[: _CELL_CHARS_MAX - 3] + "..."
    return "".join(each if each.isprintable() else "?" for each in text)
