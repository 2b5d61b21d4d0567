"""Finds the events between two examinations, such as a node that is lost or back, and keeps the latest ones."""

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from quorumcache.core.config.succession import changes
from quorumcache.ops.examination import Examination
from quorumcache.ops.health import Kind, Problem
from quorumcache.ops.survey import number_of

EVENTS_KEPT: Final = 30
Tone = Literal["good", "warn", "bad", ""]


@dataclass(frozen=True, slots=True)
class Happening:
    """One event. `text` may contain a node's own words."""

    #: When the dashboard noticed it, in seconds since 1970.
    time_s: float
    tone: Tone
    text: str


class Events:
    """The latest events since the dashboard's start."""

    def __init__(self) -> None:
        #: The newest first.
        self.latest: deque[Happening] = deque(maxlen=EVENTS_KEPT)
        self._last: Examination | None = None
        self._problems: dict[tuple[str, Kind], Problem] = {}

    def add(self, found: Examination, time_s: float) -> None:
        """Note what has changed since the previous examination."""
        news = [*self._of_cluster(found), *self._of_nodes(found)]
        self.latest.extendleft(Happening(time_s, tone, text) for tone, text in news)
        self._last = found

    def _of_cluster(self, found: Examination) -> Iterator[tuple[Tone, str]]:
        last = self._last
        now = found.configuration
        if last is None:
            yield "", f"The dashboard started in epoch {now.epoch}"
            return
        if now.epoch != last.configuration.epoch:
            yield "", f"Epoch {now.epoch} began: {'; '.join(changes(now, last.configuration)) or 'no other change'}"
        for name in found.convicted_writers:
            if name not in last.convicted_writers:
                yield "bad", f"The writer {name} was convicted"
        if found.health.has_lost_data and not last.health.has_lost_data:
            yield "bad", "Data was lost"
        if found.health.works != last.health.works:
            yield ("good", "The cluster works again") if found.health.works else ("bad", "Too many nodes have failed")

    def _of_nodes(self, found: Examination) -> Iterator[tuple[Tone, str]]:
        health = found.health
        before = self._problems
        # An unconfirmed report is no event, because any writer can make one.
        known = [x for x in (*health.problems, *health.notes) if x.kind != "reported"]
        now = {(x.node, x.kind): x for x in known}
        names = {node.name for node in found.configuration.nodes}
        for (name, kind), problem in before.items():
            if (name, "down") in now:
                now.setdefault((name, kind), problem)  # Nothing new is known about a node that is down.
            elif (name, kind) not in now and name in names:
                yield "good", f"{name} is back" if kind == "down" else f'{name} has left the state "{problem.state}"'
        earlier = self._last.reports if self._last else ()
        uptimes_s = {x.node.key: number_of(x.status, "uptime_s") for x in earlier if x.status}
        for report in found.reports:
            if report.status and number_of(report.status, "uptime_s") < uptimes_s.get(report.node.key, 0):
                yield "warn", f"{report.node.name} restarted"
        for (name, kind), problem in now.items():
            if (name, kind) not in before:
                detail = re.sub(r", last \d+ s ago$", "", problem.detail)  # The age would soon be wrong.
                yield "bad" if problem in health.problems else "warn", f"{name}: {problem.state} ({detail})"
        self._problems = now
