"""Lets a simulated user call the client with random arguments, and records the results so that they can be checked.

An *action* is a function that uses the client in one way, such as a `set` or a transaction. Each time it runs, it gets
a new `ActionRun`. That object chooses the keys, values and times to live. It also notes each read and write as a
*step*. Afterwards, model.py searches for an order of all steps that explains the results.
"""

import asyncio
import copy
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final, Literal, NamedTuple

from quorumcache.client import Client
from quorumcache.errors import Misuse, PermissionDenied, QuorumCacheError, Unavailable
from sim.product.whole.model import FOR_EVER, Condition, Effect, Life, Span, Step
from sim.product.whole.program import Program
from sim.product.whole.records import Family, Key, Records, Write
from sim.product.world.blocking import sleep

#: The result of a read that finds nothing. None is a value, because a loader may return it.
MISSING: Final[Any] = "missing"
#: Longer values get pages.
SMALL_BYTES_MAX: Final = 96
#: The errors which promise that nothing was written.
_REFUSALS: Final = (Unavailable, PermissionDenied, Misuse)

Act = Callable[["ActionRun"], Awaitable[None]]
#: "any" is a thread or a task, as the program prefers. For "site", that task is in another loop than the client.
#: An action that is "outside" of all programs talks to a gateway.
Place = Literal["any", "site", "task", "thread", "outside"]


class Action(NamedTuple):
    """A way to use keys of `spaces`. `place` says where it runs."""

    act: Act
    spaces: tuple[str, ...]
    weight: float
    place: Place = "any"

    @property
    def name(self) -> str:
        """Its module and function, such as "exact.cas"."""
        return f"{self.act.__module__.rpartition('.')[2]}.{self.act.__name__.strip('_')}"


class Actions(list[Action]):
    """The actions of one module."""

    def on(self, *spaces: str, weight: float = 1, place: Place = "any") -> Callable[[Act], Act]:
        """Return a decorator that adds an action."""

        def add(act: Act) -> Act:
            self.append(Action(act, spaces, weight, place))
            return act

        return add


def has(content: object) -> Condition:
    """Return the condition that a key has this content, which may be MISSING."""
    return lambda value: bool(content == (MISSING if value is None else value.content))


class ActionRun:
    """One run of an action. `key` is the key for a simple call, and `keys` are those for a bulk call."""

    def __init__(self, records: Records, program: Program, family: Family, title: str) -> None:
        self.records = records
        self.program = program
        self.family = family
        self.draw = draw = records.draw
        self.span = Span(self.now_us)
        (self.key,) = draw.choices(family.keys, (6, 2, 1))
        self.keys = draw.sample(family.keys, draw.choice((0, 1, 2, 2, 2, 3, 3, 3)))
        #: The time at which the keys were copied, if the action reads a restored backup.
        self.copied: Span | None = None
        #: True if nothing fails, and no other action runs.
        self.is_calm = False
        #: The steps after which those of this run come.
        self.follows: Sequence[Step] = ()
        #: If this is set, the user's own code in the call waits for it.
        self.until: asyncio.Event | None = None
        self._writes: list[Step] = []
        self._title = f"{program.process.name} {title} in {family.space}"

    @property
    def now_us(self) -> int:
        """The true time."""
        return self.records.stage.world.now_us

    @property
    def so_far(self) -> Span:
        """The time from the action's start until now."""
        return Span(self.span.start_us, self.now_us)

    @property
    def client(self) -> Client:
        """The client for the family's namespace."""
        return self.program.within(self.family.space)

    @property
    def is_unknown(self) -> bool:
        """Whether one of the action's writes has no known outcome."""
        return any(step.effects and not step.is_certain for step in self._writes)

    @contextmanager
    def part(self) -> Iterator[ActionRun]:
        """Yield a run with a span of its own, for one of several calls. After an error, its write may come any time."""
        part = copy.copy(self)
        part.span = Span(self.now_us)
        yield part
        part.span.end_us = self.now_us

    async def work(self, duration_s: float) -> None:
        """Take the time of the user's own code, such as a loader."""
        await sleep(0 if self.until else duration_s)
        while self.until and not self.until.is_set():  # The event belongs to another process.
            await sleep(max(self.records.stage.plan.latency_us, (self.now_us - self.span.start_us) / 4) / 1e6)

    # --- arguments ---

    def flip(self, chance: float = 0.5) -> bool:
        """Return True with this chance."""
        return self.draw.random() < chance

    def either(self, name: str) -> str | bytes:
        """Return a name as text or as bytes."""
        return name.encode(errors="surrogateescape") if self.flip(0.2) else name

    def content(self) -> bytes:
        """Return bytes to store. Most are unique. Some are numbers, or begin like the client's own formats."""
        draw = self.draw
        number = next(self.records.numbers)
        text = b"<%d>" % number
        if self.flip(self.records.large_chance):
            size = SMALL_BYTES_MAX + draw.choice((0, 1, 32, 33))
            return (draw.choice((b"", b"", b"\xc1q")) + b"".join(b"%b%d" % (text, i) for i in range(size)))[:size]
        odd = draw.choice((b"", b"0", b"-%d" % number, b"\xc1q" + text, b"\xc1qc\x01" + text * 6, b"\0" + text))
        return draw.choice((text, text, b"%d000" % number, odd))

    def ttl(self) -> tuple[Any, Life]:
        """Return an argument `ttl` in any of its forms, and its meaning."""
        draw = self.draw
        if self.flip(self.records.expiry_chance):
            ttl_ms = draw.choice((1, 60, 150, 400, 1500))
        elif self.flip(self.records.long_life_chance):
            ttl_ms = draw.randint(10, 99) * 100_000
        elif self.flip(0.2):
            return math.inf, FOR_EVER
        else:
            return None, self.default_life
        ttl_s = ttl_ms / 1000
        text = f"{ttl_ms // 60_000}m{ttl_ms % 60_000}ms"
        return draw.choice((ttl_s, text, timedelta(seconds=ttl_s))), Life(self.span, ttl_s)

    @property
    def default_life(self) -> Life:
        """The meaning of `ttl=None`."""
        return Life(self.span, self.program.ttl_s) if self.program.ttl_s else FOR_EVER

    @contextmanager
    def any_ending(self) -> Iterator[Callable[[], None]]:
        """Yield a function to call last in an inner block. It may end that block by an exception, which stops here."""
        kind = self.draw.choice((ValueError, asyncio.CancelledError, GeneratorExit, SystemExit))
        raised: list[BaseException] = []

        def end() -> None:
            if self.flip(0.3):
                self.tell(f"the block ends by {kind.__name__}")
                raised.append(kind())
                raise raised[0]

        try:
            yield end
        except kind as error:
            if isinstance(error, SystemExit) and error.__cause__:
                raise error.__cause__ from None  # It stands for the failure of a write.
            if error not in raised:
                raise
        else:
            self.expect(not raised, f"a block swallows {kind.__name__}")

    # --- steps ---

    def tell(self, text: str) -> str:
        """Note an event, and return its whole text."""
        self.records.stage.report.event(text := f"{self._title}: {text}")
        return text

    def expect(self, is_right: object, text: str) -> None:
        """Give a verdict that needs no model. `text` describes the violation."""
        self.records.expect(is_right, f"{self._title}: {text}")

    def saw(self, key: Key, result: object, condition: Condition | None = None) -> Step:
        """Note a read that ends now. Without a `condition`, `result` is the key's content."""
        text = self.tell(f"{key.name} gives {result!r:.200} since {self.span}")
        step = Step(text, self.copied or self.so_far, {key.name: condition or has(result)}, {}, clock=self.so_far)
        step.follows = self.follows
        key.steps.append(step)
        return step

    def saw_ttl(self, key: Key, left_s: float | None) -> None:
        """Note a result of `ttl`."""
        self.saw(key, left_s, self.has_left(left_s))

    def has_left(self, left_s: float | None, asked: Span | None = None) -> Condition:
        """Return the condition for a result of `ttl`."""
        span = asked or self.so_far
        if left_s is None:
            return has(MISSING)
        return lambda value: value is not None and value.life.may_have_left(left_s, span)

    def saw_existence(self, key: Key, exists: bool) -> Step:
        """Note that a key exists, or does not."""
        return self.saw(key, f"existence {exists}", lambda value: exists == (value is not None))

    def may(self, key: Key, text: str, effect: Effect, names: tuple[Any, ...] = (), *, is_news: bool = False) -> Step:
        """Note a write that may happen at any time from the action's start on."""
        text = self.tell(f"{key.name} {text}")
        step = Step(text, Span(self.span.start_us), {}, {key.name: effect}, is_certain=False, follows=self.follows)
        key.steps.append(step)
        self._writes.append(step)
        key.writes.append(Write(step, names, is_news))
        return step

    def overwrites(self, key: Key) -> list[Step]:
        """Return the list of the steps in which this program sets or deletes `key`."""
        return self.program.kept(("overwrites", key), list)

    def beside(self, key: Key, main: Step, effect: Effect) -> None:
        """Note a side effect that may happen for as long as the step `main` may."""
        key.steps.append(Step(main.text, main.span, {}, {key.name: effect}, is_certain=False))

    @contextmanager
    def writing(self, steps: Step | Mapping[Any, Step]) -> Iterator[None]:
        """Settle `steps` by the way in which the block ends. Their names are those of an error's `failed`."""
        named = {None: steps} if isinstance(steps, Step) else steps
        try:
            yield
        except QuorumCacheError as error:
            for name, step in named.items():
                self._settle(step, error.failed.get(name) if error.failed and name is not None else error)
            raise
        for step in named.values():
            self._settle(step, None)

    def _settle(self, step: Step, error: Exception | None) -> None:
        if error is None:
            step.is_certain, step.span.end_us = True, self.now_us
            self.records.stage.report.event(f"done: {step.text}")
        elif isinstance(error, _REFUSALS):
            step.effects, step.span.end_us = {}, self.now_us

    def found(self, step: Step, result: object, condition: Condition) -> None:
        """Note what the result of a write says about `key` just before it."""
        step.conditions[self.key.name] = condition
        step.text += f" -> {result!r:.60}"
        self.tell(f"{self.key.name} -> {result!r:.60}")
