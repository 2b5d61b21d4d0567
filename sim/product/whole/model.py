"""A plain model of keys of all types, and the search for an order of the calls that explains their results.

A call consists of *steps*, each of which takes effect at one moment. The search is that of history.py.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from heapq import heappop, heappush
from itertools import product
from typing import Any, Final, NamedTuple

from sim.base.clock import START_US
from sim.product.checkers.history import NEVER
from sim.product.plan import CLOCK_SKEW_US

#: The clocks of the writer and of the reader both count.
MARGIN_US: Final = 2 * CLOCK_SKEW_US
_POINTS_MAX: Final = 20_000
#: The search prefers orders that have come far. Each step that is only possible counts as so many steps back.
_DETOUR: Final = 5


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

    def may_have_left(self, left_s: float, asked: Span, rounded_s: float = 0) -> bool:
        """Return whether `left_s` is a right answer of `ttl`, which may have added up to `rounded_s`."""
        is_short_enough = asked.start_us + (left_s - rounded_s) * 1e6 <= self.latest_us
        return is_short_enough and asked.end_us + left_s * 1e6 >= self.earliest_us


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
    #: It comes after those of these steps that are certain, as a program's calls do that did not wait for each other.
    follows: Sequence[Step] = ()
    #: It does not count unless this step is certain.
    needs: Step | None = None


def unexplained(steps: Sequence[Step]) -> str | None:
    """Return "" if an order explains `steps`, or else the problem. Return None if the search takes too long."""
    return _Search([x for x in steps if x.needs is None or x.needs.is_certain]).run()


class _Point(NamedTuple):
    """A bit for each certain step and for each possible step that has happened, and the keys after them."""

    done: int
    used: int
    state: _State

    @property
    def first(self) -> int:
        """The number of the first certain step that has not happened."""
        return (~self.done & (self.done + 1)).bit_length() - 1

    @property
    def cost(self) -> int:
        """The search prefers points with a low cost."""
        return _DETOUR * self.used.bit_count() - self.done.bit_count()


class _Search:
    """Tries the steps that are not certain only when the others lead nowhere."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._keys = keys = sorted({key for step in steps for key in (*step.conditions, *step.effects)})
        self._certain = certain = sorted((x for x in steps if x.is_certain), key=lambda step: step.span.end_us)
        self._possible = [(x, _ending_lease(x, certain)) for x in steps if x.effects and not x.is_certain]
        self._after = cache(lambda step, state, now_us: list(_after(step, keys, state, now_us)))
        self._rivals = cache(
            lambda at: [i for i in range(at, len(certain)) if certain[i].span.start_us <= certain[at].span.end_us]
        )
        bits = {step: 1 << i for i, step in enumerate(certain)}
        self._earlier = [sum({bits.get(each, 0) for each in step.follows}) for step in certain]
        self._seen: dict[tuple[int, _State], list[int]] = {}

    def run(self) -> str | None:
        stack = [furthest := _Point(0, 0, (None,) * len(self._keys))]
        later = list[tuple[int, int, _Point]]()
        for count in range(_POINTS_MAX):
            while later and (not stack or later[0][0] + _DETOUR < stack[-1].cost):
                stack += filter(self._is_new, self._after_possible(heappop(later)[-1]))
            if not stack:
                step = self._certain[furthest.first]
                left = dict(zip(self._keys, furthest.state, strict=True))
                return f"no order explains {step.text} at {step.span}\nOne order leaves {left}"
            if (point := stack.pop()).first == len(self._certain):
                return ""
            furthest = point if point.first > furthest.first else furthest
            done, used, state = point
            rivals = [i for i in reversed(self._rivals(point.first)) if not self._earlier[i] & ~done]
            ready = [(1 << i, self._certain[i]) for i in rivals if not done >> i & 1]
            if reads := sum(bit for bit, step in ready if not step.effects and self._after(step, state, NEVER)):
                following = [_Point(done | reads, used, state)]  # A read that fits now gains nothing by waiting.
            else:
                following = [_Point(done | bit, used, x) for bit, s in ready for x in self._after(s, state, NEVER)]
                heappush(later, (point.cost, count, point))
            stack += filter(self._is_new, following)
        return None

    def _after_possible(self, point: _Point) -> Iterator[_Point]:
        now = Span(point.first and self._certain[point.first - 1].span.start_us, self._certain[point.first].span.end_us)
        for i, (step, enders) in enumerate(self._possible):
            if step.span.overlaps(now) and not (point.used >> i & 1 or point.done & enders):
                yield from (
                    _Point(point.done, point.used | 1 << i, x) for x in self._after(step, point.state, now.end_us)
                )

    def _is_new(self, point: _Point) -> bool:
        """The same point with fewer possible steps can explain all that this one can."""
        known = self._seen.setdefault((point.done, point.state), [])
        if any(each & point.used == each for each in known):
            return False
        known.append(point.used)
        return True


def _ending_lease(step: Step, others: Sequence[Step]) -> int:
    """Return a bit for each of `others` that `step` cannot follow."""
    return step.is_leased and sum(
        1 << i
        for i, other in enumerate(others)
        if other.overwrites and other.span.start_us > step.span.start_us and other.effects.keys() & step.effects.keys()
    )


def _after(step: Step, keys: Sequence[str], state: _State, now_us: int) -> Iterator[_State]:
    """Return each state that `step` can leave, if it happens by `now_us`."""
    return product(*(_values_after(step, key, value, now_us) for key, value in zip(keys, state, strict=True)))


def _values_after(step: Step, key: str, value: Value | None, now_us: int) -> list[Value | None]:
    """Clocks differ, so a step may see a value as live or as expired. Only a change settles that for later steps."""
    condition = step.conditions.get(key)
    effect = step.effects.get(key)
    clock = step.clock or step.span
    if condition is None and effect is None:
        return [value]
    views: list[Value | None] = []
    if value is None or min(clock.end_us, now_us) >= value.life.earliest_us:
        views.append(None)
    if value is not None and clock.start_us <= value.life.latest_us + step.sees_stale * value.life.stale_s * 1e6:
        views.append(value)
    results = [(view, effect(view) if effect else view) for view in views if condition is None or condition(view)]
    return [value if result == view and not (effect and step.overwrites) else result for view, result in results]
