"""Actions of `get_or_set` and cached functions, on the keys that all other calls use too."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from quorumcache.driver.runtime.single_flight import Abandoned
from sim.product.plan import OP_TIME_US, log_uniform
from sim.product.whole import listings
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import FOR_EVER, Life, Span, Step
from sim.product.whole.records import VALUES
from sim.product.whole.values import put

ACTIONS: Final = Actions()


class _SourceFailed(Exception):
    """A loader fails."""


class _Ownership:
    """Checks when the loader of one call runs, and that its hidden error is counted."""

    def __init__(self, t: ActionRun, options: dict[str, Any]) -> None:
        self._t, self._is_background = t, options["background"]
        self._timeout_s = options["timeout"] or math.inf
        self._is_running = self._has_left = False
        #: The client's number of hidden errors at the moment when the loader failed.
        self._hidden_count: int | None = None

    @contextmanager
    def calling(self) -> Iterator[None]:
        t = self._t
        try:
            yield
        except Abandoned:
            t.expect(False, "a waiter fails because another caller has left")
            raise
        except (Exception, asyncio.CancelledError):
            self._leave()
            raise
        self._leave()
        t.expect(t.client.counts["loader_errors_hidden"] != self._hidden_count, "a hidden error is not counted")

    async def work(self) -> None:
        """Take a loader's time, and sometimes fail."""
        t = self._t
        t.expect(self._is_background or not self._has_left, "a loader begins after its caller has left")
        self._is_running, work_s = True, log_uniform(t.draw, 0.003, 0.3 if t.flip(0.8) else 2)
        try:
            await asyncio.sleep(work_s)
            if work_s > self._timeout_s:
                for _ in range(3):  # After a pause, both timers are due, and a cancellation takes turns of the loop.
                    await asyncio.sleep(0.001)
                t.expect(False, "a loader runs beyond its timeout")
        except asyncio.CancelledError:
            await asyncio.sleep(0.002)  # It rolls its transaction back.
            raise
        finally:
            self._is_running = False
        if t.flip(0.1):
            self._hidden_count = t.client.counts["loader_errors_hidden"]
            raise _SourceFailed

    def _leave(self) -> None:
        self._has_left = True
        self._t.expect(self._is_background or not self._is_running, "a loader outlives its caller")


def _cached(t: ActionRun, loader: Callable[[], Awaitable[Any]], ending: str = "", **options: Any) -> Any:
    """Return a cached function whose argument is the rest of a key between the family's prefix and `ending`."""

    async def function(rest: str) -> Any:
        return await loader()

    return t.client.cached(function, key=t.family.prefix + "{rest}" + ending, serializer="bytes", **options)


def _options(t: ActionRun, life: Life) -> dict[str, Any]:
    choice = t.draw.choice
    return {
        "eagerness": choice((0, 0, 1, 1e6)),
        "stale": choice((0, 0.5)) if life.ttl_s < math.inf else 0,
        "timeout": choice((None, None, 0.05, 0.2)),
        "cache_timeout": choice((0.1, 2)),
        "on_unavailable": choice(("load", "raise", "raise")),
        "lock": choice((None, None, None, "locks")),
        "lock_ttl": 0.5,
        "keep_none": t.flip(),
        "background": t.flip(0.4),
    }


@ACTIONS.on(*VALUES, weight=3)
async def load(t: ActionRun) -> None:
    """Get a value from the cache or from a loader. A result is never stored over a write that began after its load."""
    key, (ttl, life) = t.key, t.ttl()
    options = _options(t, life)
    ownership = _Ownership(t, options)
    # The results of this program's loaders, each with its time.
    loaded: list[tuple[bytes | None, Span]] = t.program.kept(("loaded", key), list)

    async def loader() -> bytes | None:
        if options["on_unavailable"] == "raise" and not options["eagerness"]:
            t.saw(
                key, "a reason to load", lambda old: old is None or (old.content is None and not options["keep_none"])
            )
        content, running = None if t.flip(0.1) else t.content(), Span(t.now_us)
        await ownership.work()
        running.end_us = t.now_us
        loaded.append((content, running))
        if content is not None or options["keep_none"]:
            kept = FOR_EVER if life is FOR_EVER else Life(Span(t.now_us, t.now_us), life.ttl_s, options["stale"])
            step = put(t, key, content, kept)
            step.span.start_us, step.is_leased = running.start_us, True
        return content

    with suppress(_SourceFailed), ownership.calling():
        if t.flip():
            found = await t.client.get_or_set(key.name, loader, ttl, **options)
        else:
            found = await _cached(t, loader, ttl=ttl, **options)(key.name.removeprefix(t.family.prefix))
        # A call may share a load of its own program, unless the program has overwritten the key since that began.
        # The same holds for the writes of others, while nodes remember them and the call can read them.
        known = [each.step for each in key.writes if each.step.span.start_us > t.now_us - OP_TIME_US]
        newer = t.overwrites(key) + [x for x in known if x.overwrites and options["on_unavailable"] == "raise"]
        newest_us = max((x.span.start_us for x in newer if _ended_before(x, t.span)), default=0)
        if not any(content == found and running.start_us >= newest_us for content, running in loaded):
            t.saw(key, found).sees_stale = bool(options["stale"])


def _ended_before(step: Step, span: Span) -> bool:
    return step.is_certain and step.span.end_us < span.start_us


@ACTIONS.on(*VALUES)
async def invalidate(t: ActionRun) -> None:
    """Let a cached function forget one result."""
    function, rest = _cached(t, lambda: asyncio.sleep(0)), t.key.name.removeprefix(t.family.prefix)
    t.expect(function.key_of(rest) in (t.key.name, t.key.name.encode()), f"the key is {function.key_of(rest)}")
    with t.writing(put(t, t.key, MISSING)):
        await function.invalidate(rest)


@ACTIONS.on(*VALUES, weight=0.5)
async def _clear(t: ActionRun) -> None:
    ending = t.draw.choice(("", "a", "a", "b"))
    keys = [key for key in t.family.keys if key.name.endswith(ending)]
    await listings.deleting(t, keys, _cached(t, lambda: asyncio.sleep(0), ending).clear)
