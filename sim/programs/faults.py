"""Chooses the faults of a run: from a timeline, or aimed at the calls that the program made without faults."""

import random
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import dropwhile
from typing import Final, NamedTuple

from quorumcache.testing.timeline import OP_TIME_S, LinkFault, LinkSpan, Span, Spans, name_of
from sim.machines.stops import log_uniform
from sim.programs.lying import lasting_lies
from sim.protocol.adversary.catalogue import DRAWN_REAL_LIES
from sim.protocol.engine.stage import spans_ahead
from sim.protocol.settings import SimConfig

#: Two moments of a call. The others are the arrivals of its requests, and have the names in `plan.REQUEST_STEPS`.
CALL_BEGINS: Final = "begins"
CALL_ENDS: Final = "ends"
#: The end of a fault that never heals.
_NEVER_US: Final = 10**15
#: The share of kills among the faults of a client in a `sim.process`.
_KILL_SHARE: Final = 0.5
_FAULT_TEXTS: Final = {
    "pause": "pauses",
    "cut": "is cut off",
    "lose": "loses all replies",
    "kill": "crashes, and is down",
    "die": "is killed with its process, and is down",
    "wipe": "loses its disk, and is down",
    "lie": "tells the lie ",
    "shift": "has a clock that is off",
    "split": "are split",
    "slow": "is slowed",
}


@dataclass
class ClientCall:
    """One operation of a client. A method such as `update` may need several."""

    client: str
    number: int
    #: The user's lines that made the call, innermost first.
    lines: tuple[str, ...]
    #: The longest time to live of the locks that the client holds at the call's start or end.
    lock_s: float = 0
    #: Whether the client belongs to a `sim.process`.
    is_mortal: bool = False
    #: The kinds of requests that nodes got.
    steps: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"call {self.number} of {self.client}" + (f" ({' from '.join(self.lines[:2])})" if self.lines else "")


class PlannedFault(NamedTuple):
    """One fault of a node, client or link. `when` is in seconds, or a client, the number of its call and a moment."""

    when: float | tuple[str, int, str]
    kind: str
    target: str
    duration_s: float
    lie: str = ""
    shift_us: int = 0
    link: LinkFault | None = None
    #: Whether the fault is left out if its time comes inside `calm`.
    heeds_calm: bool = False

    @property
    def is_endless(self) -> bool:
        """Whether the fault never heals."""
        return self.duration_s > _NEVER_US / 2e6

    @property
    def clients(self) -> list[str]:
        """The clients that the fault names."""
        names = [name for side in self.link.sides for name in side] if self.link else [self.target]
        return [name for name in names if name.startswith("client ")]

    def __str__(self) -> str:
        amount_us = self.link.delay_us if self.link else self.shift_us
        detail = f" by {amount_us / 1000:g} ms" if amount_us else self.lie
        if self.link and self.link.bandwidth:
            detail = f" {self.link.detail}"
        length = "ever" if self.is_endless else f"{round(self.duration_s, 3):g} s"
        return f"{self.target} {_FAULT_TEXTS[self.kind]}{detail} for {length}"


@dataclass
class Period:
    """The time of a fault that has begun, since the start of the run."""

    fault: PlannedFault
    start_us: int
    end_us: int


def endless_fault(kind: str, target: str, lie: str = "", link: LinkFault | None = None) -> PlannedFault:
    """Return a fault that lasts until somebody ends it."""
    return PlannedFault(0, kind, target, _NEVER_US / 1e6, lie, link=link)


def faults_in(config: SimConfig, seed: int) -> list[PlannedFault]:
    """Return the faults of the timeline, and those of the user's functions."""
    own = spans_ahead(config, seed, lasting_lies(config, seed)) if config.own_faults else []
    return _of_timeline(config) + [_planned(span, _NEVER_US, config.nodes)._replace(heeds_calm=True) for span in own]


def _of_timeline(config: SimConfig) -> list[PlannedFault]:
    if (parsed := config.story) is None:
        return []
    spans = Spans()
    for event in parsed.events:
        for node in event.nodes:
            if event.verb == "heal":
                spans.heal(event.at_us, [node])
            else:
                spans.begin(event.at_us, event.verb, node, event.lie, event.shift_us)
    both: list[Span | LinkSpan] = [*spans.all, *parsed.links]
    end_us = _NEVER_US if parsed.ending == "never" else parsed.end_us
    return [_planned(span, end_us, config.nodes) for span in both]


def _planned(span: Span | LinkSpan, timeline_end_us: int, nodes: int) -> PlannedFault:
    at_us, end_us, kind, target, _ = span.row(timeline_end_us)
    if isinstance(span, LinkSpan):
        return PlannedFault(at_us / 1e6, kind, target, (end_us - at_us) / 1e6, link=span.fault)
    if kind == "kill" and span.node >= nodes:
        kind = "die"
    return PlannedFault(at_us / 1e6, kind, name_of(span.node, nodes), (end_us - at_us) / 1e6, span.lie, span.shift_us)


def aimed_at(calls: Sequence[ClientCall], seed: int, config: SimConfig) -> list[PlannedFault]:
    """Return up to three faults of clients and two of nodes, but no more than `config.fault_count`."""
    if not calls:
        return []
    draw = random.Random(f"{seed} aim")
    faults = [_of_client(_one_of(calls, draw), draw) for _ in range(draw.randint(1, 3))]
    # A race needs a client that stands still while another one has work left. A holder of a lock is the best choice.
    early = list(dropwhile(lambda call: call.client == calls[-1].client, reversed(calls)))
    holding = [call for call in early if call.lock_s]
    if early and draw.random() < (0.7 if holding else 0.4):
        call = _one_of(holding or early, draw)
        when = call.client, call.number, draw.choice((CALL_BEGINS, CALL_ENDS))
        faults[:2] = [PlannedFault(when, "pause", call.client, call.lock_s + _duration_s(draw, long_share=0.9))]
    nodes = [f"n{number}" for number in range(config.nodes)]
    faulty, kinds = (
        draw.choice(nodes),
        draw.sample(("lie", "lie", "wipe", "kill", "cut", "pause"), draw.randint(0, 2)),
    )
    if config.lies is not None or config.liars is not None:  # The settings say who lies.
        kinds = [kind for kind in kinds if kind != "lie"]
    if len(lasting_lies(config, seed)) >= config.f:
        kinds = [kind for kind in kinds if kind not in ("lie", "wipe")]
    for kind in kinds:
        call = _one_of(calls, draw)
        # Only one node is faulty. While it lacks its disk, no other node may miss a write.
        node = faulty if kind == "lie" or "wipe" in kinds else draw.choice(nodes)
        when = call.client, call.number, draw.choice([CALL_BEGINS, *call.steps])
        faults.append(
            PlannedFault(when, kind, node, _duration_s(draw), draw.choice(DRAWN_REAL_LIES) if kind == "lie" else "")
        )
    return faults if len(faults) <= config.fault_count else draw.sample(faults, config.fault_count)


def _one_of(calls: Sequence[ClientCall], draw: random.Random) -> ClientCall:
    """Return a call. Each line of the program is equally likely, so that a busy loop does not attract all faults."""
    by_line = defaultdict(list)
    for call in calls:
        by_line[call.lines, "Commit" in call.steps].append(call)
    return draw.choice(draw.choice(list(by_line.values())))


def _of_client(call: ClientCall, draw: random.Random) -> PlannedFault:
    if call.is_mortal and draw.random() < _KILL_SHARE:
        when = call.client, call.number, draw.choice((CALL_BEGINS, CALL_ENDS, *call.steps[-1:], *call.steps[:1]))
        return PlannedFault(when, "die", call.client, _duration_s(draw, long_share=0.3))
    kind = draw.choice(("pause", "lose", "lose", "cut"))
    duration_s = _duration_s(draw)
    if kind == "pause":
        moment = draw.choice((CALL_BEGINS, CALL_BEGINS, CALL_ENDS, CALL_ENDS, *call.steps[-1:]))
        duration_s += call.lock_s
    elif kind == "lose" and call.steps:  # At the last step, the call has taken effect.
        moment = draw.choice((call.steps[-1], draw.choice(call.steps)))
    else:
        moment = draw.choice([CALL_BEGINS, *call.steps])
    return PlannedFault((call.client, call.number, moment), kind, call.client, duration_s)


def _duration_s(draw: random.Random, long_share: float = 0.6) -> float:
    """Return the length of a fault. Most outlast a call, and the others only change the order of calls."""
    if draw.random() < long_share:
        return round(draw.uniform(1.1, 3) * OP_TIME_S, 1)
    return round(log_uniform(draw, 0.002, OP_TIME_S), 3)
