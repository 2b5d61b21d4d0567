"""A plain model of keys of all types, and the search for an order of the calls that explains their results.

A call consists of *steps*, each of which takes effect at one moment. The search is that of history.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any, Final, NamedTuple

from sim.product.history import NEVER
from sim.product.plan import CLOCK_SKEW_US
from sim.world.clock import START_US

#: The clocks of the writer and of the reader both count.
MARGIN_US: Final = 2 * CLOCK_SKEW_US
_STATES_MAX: Final = 30_000


@dataclass(eq=False)
class Span:
    """The time from the start of a call to its end."""

    start_us: int
    end_us: int = NEVER

    def __repr__(self) -> str:
        end = "" if self.end_us == NEVER else f"{(self.end_us - START_US) / 1e6:.6f}"
        return f"{(self.start_us - START_US) / 1e6:.6f}..{end}"

    def overlaps(self, other: Span) -> bool:
        """Return whether both have a moment in common."""
        return self.start_us <= other.end_us and other.start_us <= self.end_us


class Life(NamedTuple):
    """A time to live that began during `span`. A loader's value is kept for `stale_s` longer."""

    span: Span
    ttl_s: float
    stale_s: float = 0

    @property
    def earliest_us(self) -> float:
        """The first moment at which any clock may call the value expired."""
        return self.span.start_us + self.ttl_s * 1e6 - MARGIN_US

    @property
    def latest_us(self) -> float:
        """The last moment at which any clock may call the value live."""
        return self.span.end_us + self.ttl_s * 1e6 + MARGIN_US

    @property
    def is_short(self) -> bool:
        """Whether it may end during a run."""
        return self.ttl_s < 1000

    def may_have_left(self, left_s: float, asked: Span) -> bool:
        """Return whether `left_s` is a right answer of `ttl`."""
        return asked.start_us + left_s * 1e6 <= self.latest_us and asked.end_us + left_s * 1e6 >= self.earliest_us


FOR_EVER: Final = Life(Span(START_US), math.inf)


class Value(NamedTuple):
    """The state of a key that exists. The content of a key with fields is a sorted tuple of names with values."""

    content: Any
    life: Life = FOR_EVER


Condition = Callable[[Value | None], bool]
Effect = Callable[[Value | None], Value | None]
_State = tuple[Value | None, ...]


@dataclass(eq=False)
class Step:
    """One moment within `span` at which some keys meet their `conditions`, and then get their `effects`."""

    text: str
    span: Span
    conditions: dict[str, Condition]
    effects: dict[str, Effect]
    #: False if the step may also never happen.
    is_certain: bool = True
    #: The time at which expiry is judged, if the step reads a copy.
    clock: Span | None = None
    sees_stale: bool = False
    #: A step that `is_leased` never follows a step that `overwrites` and that began later.
    is_leased: bool = False
    overwrites: bool = False


def unexplained(steps: Sequence[Step]) -> str | None:
    """Return "" if an order explains `steps`, or else the problem. Return None if the search takes too long."""
    keys = sorted({key for step in steps for key in (*step.conditions, *step.effects)})
    certain = sorted((step for step in steps if step.is_certain), key=lambda step: step.span.end_us)
    possible = [(step, _ending_lease(step, certain)) for step in steps if not step.is_certain]
    rivals: dict[int, list[int]] = {}
    # A point of the search has a bit for each step that has happened, and the keys. Those with few possible steps come
    # first, because they can explain all that the same point with more of them can.
    stack: list[tuple[int, int, _State]] = [(0, 0, (None,) * len(keys))]
    later: list[tuple[int, int, _State]] = []
    seen: dict[tuple[int, _State], list[int]] = {}
    furthest, count = (0, stack[0][2]), 0
    while stack or later:
        if not stack:
            # Most histories are right, so the search first tries the points that have come furthest.
            stack, later = ([later.pop()], later) if count < _STATES_MAX // 10 else (later, [])
        done, used, state = stack.pop()
        if (first := (~done & (done + 1)).bit_length() - 1) == len(certain):
            return ""
        if any(each & used == each for each in seen.setdefault((done, state), [])):
            continue
        if (count := count + 1) > _STATES_MAX:
            return None
        seen[done, state].append(used)
        furthest = (first, state) if first > furthest[0] else furthest
        now_us = certain[first].span.end_us
        if first not in rivals:
            rivals[first] = [i for i in range(first, len(certain)) if certain[i].span.start_us <= now_us]
        ready = [i for i in rivals[first] if not done >> i & 1]
        if reads := sum(1 << i for i in ready if not certain[i].effects and any(_after(certain[i], keys, state))):
            stack.append((done | reads, used, state))  # A read that fits now gains nothing by waiting.
            continue
        passed_us = certain[first - 1].span.start_us if first else 0
        for i, (step, enders) in enumerate(possible):
            if step.span.start_us <= now_us and step.span.end_us >= passed_us and not (used >> i & 1 or done & enders):
                later += [(done, used | 1 << i, x) for x in _after(step, keys, state, now_us) if x != state]
        for i in reversed(ready):
            if certain[i].effects:
                stack += [(done | 1 << i, used, x) for x in _after(certain[i], keys, state)]
    step = certain[furthest[0]]
    return f"no order explains {step.text} at {step.span}\nOne order leaves {dict(zip(keys, furthest[1], strict=True))}"


def _ending_lease(step: Step, others: Sequence[Step]) -> int:
    """Return a bit for each of `others` that `step` cannot follow."""
    return step.is_leased and sum(
        1 << i
        for i, other in enumerate(others)
        if other.overwrites and other.span.start_us > step.span.start_us and other.effects.keys() & step.effects.keys()
    )


def _after(step: Step, keys: Sequence[str], state: _State, now_us: int = NEVER) -> Iterator[_State]:
    """Return each state that `step` can leave, if it happens by `now_us`."""
    return product(*(_values_after(step, key, value, now_us) for key, value in zip(keys, state, strict=True)))


def _values_after(step: Step, key: str, value: Value | None, now_us: int) -> list[Value | None]:
    """Clocks differ, so a step may see a value as live or as expired. Only a change settles that for later steps."""
    condition, effect, clock = step.conditions.get(key), step.effects.get(key), step.clock or step.span
    if condition is None and effect is None:
        return [value]
    views: list[Value | None] = []
    if value is None or min(clock.end_us, now_us) >= value.life.earliest_us:
        views.append(None)
    if value is not None and clock.start_us <= value.life.latest_us + step.sees_stale * value.life.stale_s * 1e6:
        views.append(value)
    results = [(view, effect(view) if effect else view) for view in views if condition is None or condition(view)]
    return [value if result == view and not step.overwrites else result for view, result in results]
