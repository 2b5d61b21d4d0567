"""Actions of `get_or_set` and cached functions, on the keys that all other calls use too."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from quorumcache.driver.loaders.single_flight import Abandoned
from quorumcache.errors import ConfigurationError
from quorumcache.files.proof import read_proof
from sim.machines.stops import log_uniform
from sim.product.whole import listings
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import FOR_EVER, Life, Span, Step
from sim.product.whole.records import VALUES
from sim.product.whole.values import put
from sim.product.world.blocking import is_in_thread, sleep

ACTIONS: Final = Actions()


class _SourceFailed(Exception):
    """A loader fails."""


class _Ownership:
    """Checks when the loader of one call runs, and that its hidden error is counted."""

    def __init__(self, run: ActionRun, options: dict[str, Any]) -> None:
        self._run = run
        self._is_background = options["background"]
        self._timeout_s = options["background_timeout"] or options["timeout"] or math.inf
        if is_in_thread():
            self._timeout_s = math.inf  # Nothing can stop a thread.
        self._is_running = self._has_left = False
        #: The client's number of hidden errors at the moment when the loader failed.
        self._hidden_count: int | None = None

    @contextmanager
    def calling(self) -> Iterator[None]:
        run = self._run
        try:
            yield
        except Abandoned:
            run.expect(False, "a waiter fails because another caller has left")
            raise
        except Exception, asyncio.CancelledError, KeyboardInterrupt:
            self._leave()
            raise
        self._leave()
        run.expect(run.client.counts["loader_errors_hidden"] != self._hidden_count, "a hidden error is not counted")

    async def work(self) -> None:
        """Take a loader's time, and sometimes fail."""
        run = self._run
        run.expect(self._is_background or not self._has_left, "a loader begins after its caller has left")
        self._is_running, work_s = True, log_uniform(run.draw, 0.003, 0.3 if run.flip(0.8) else 2)
        try:
            began_us = run.now_us
            await run.work(work_s)
            if run.now_us - began_us > self._timeout_s * 1e6:
                for _ in range(3):  # After a pause, both timers are due, and a cancellation takes loop iterations.
                    await sleep(0.001)
                run.expect(False, "a loader runs beyond its timeout")
        except asyncio.CancelledError:
            await sleep(0.002)  # It rolls its transaction back.
            raise
        finally:
            self._is_running = False
        if run.flip(0.1):
            self._hidden_count = run.client.counts["loader_errors_hidden"]
            raise _SourceFailed

    def _leave(self) -> None:
        self._has_left = True
        self._run.expect(self._is_background or not self._is_running, "a loader outlives its caller")


def is_only_loader(run: ActionRun, kind: str) -> bool:
    """Let a program load a key by one kind of call. A real backend has a client of its own, and shares no load."""
    return run.program.kept(("loader", run.key), lambda: kind) == kind


def _cached(run: ActionRun, loader: Callable[[], Awaitable[Any]], ending: str = "", **options: Any) -> Any:
    """Return a cached function whose argument is the rest of a key between the family's prefix and `ending`."""

    async def function(rest: str) -> Any:
        return await loader()

    return run.client.cached(function, key=run.family.prefix + "{rest}" + ending, serializer="bytes", **options)


def _options(run: ActionRun, life: Life) -> dict[str, Any]:
    choice = run.draw.choice
    options: dict[str, Any] = {
        "eagerness": choice((0, 0, 1, 1e6)),
        "stale": choice((0, 0.5)) if life.ttl_s < math.inf else 0,
        "timeout": choice((None, None, 0.05, 0.2)),
        "cache_timeout": choice((0.1, 2)),
        "on_unavailable": choice(("load", "raise", "raise")),
        "lock": choice((None, None, None, "locks")),
        "lock_ttl": 0.5,
        "keep_none": run.flip(),
        "background": run.flip(0.4),
    }
    return options | {"background_timeout": 1 if options["background"] and options["timeout"] == 0.2 else None}


@ACTIONS.on(*VALUES, weight=3)
async def load(run: ActionRun) -> None:
    """Get a value from the cache or from a loader. A result is never stored over a write that began after its load."""
    if not is_only_loader(run, "client"):
        return
    key, (ttl, life) = run.key, run.ttl()
    options = _options(run, life)
    if options["timeout"] and life.ttl_s == math.inf:
        ttl = math.inf  # A timeout needs a ttl.
    ownership = _Ownership(run, options)
    # The results of this program's loaders, each with its time.
    loaded: list[tuple[bytes | None, Span]] = run.program.kept(("loaded", key), list)

    async def loader() -> bytes | None:
        if options["on_unavailable"] == "raise" and not options["eagerness"]:
            run.saw(
                key, "a reason to load", lambda old: old is None or (old.content is None and not options["keep_none"])
            )
        content = None if run.flip(0.1) else run.content()
        running = Span(run.now_us)
        await ownership.work()
        running.end_us = run.now_us
        loaded.append((content, running))
        is_kept = content is not None or options["keep_none"]
        if is_kept or options["eagerness"] or options["stale"]:  # A refresh that finds nothing removes the old value.
            kept = FOR_EVER if life is FOR_EVER else Life(Span(run.now_us, run.now_us), life.ttl_s, options["stale"])
            step = put(run, key, content, kept) if is_kept else put(run, key, MISSING)
            step.span.start_us, step.is_leased = running.start_us, True
        return content

    with suppress(_SourceFailed), ownership.calling():
        if run.flip():
            found = await run.client.get_or_set(key.name, loader, ttl, **options)
        else:
            found = await _cached(run, loader, ttl=ttl, **options)(key.name.removeprefix(run.family.prefix))
        # A call may share a load of its own program, unless the program has overwritten the key since that began.
        # The same holds for the writes of others, if the cache answers the call.
        known = [each.step for each in key.writes]
        known = [x for x in known if x.overwrites and key.name in x.effects and options["on_unavailable"] == "raise"]
        newer = run.overwrites(key) + known
        newest_us = max((x.span.start_us for x in newer if _ended_before(x, run.span)), default=0)
        if not any(content == found and running.start_us >= newest_us for content, running in loaded):
            run.saw(key, found).sees_stale = bool(options["stale"])


def _ended_before(step: Step, span: Span) -> bool:
    return step.is_certain and step.span.end_us < span.start_us


@ACTIONS.on(*VALUES)
async def invalidate(run: ActionRun) -> None:
    """Let a cached function forget one result."""
    function = _cached(run, lambda: sleep(0))
    rest = run.key.name.removeprefix(run.family.prefix)
    run.expect(function.key_of(rest) in (run.key.name, run.key.name.encode()), f"the key is {function.key_of(rest)}")
    with run.writing(put(run, run.key, MISSING)):
        await function.invalidate(rest)


@ACTIONS.on(*VALUES, weight=0.3)
async def _prove_result(run: ActionRun) -> None:
    """A function proves what its key holds, and another version of it has no result."""
    rest = run.key.name.removeprefix(run.family.prefix)
    run.expect(await _cached(run, lambda: sleep(0), version=2).proof(rest) is None, "another version has a result")
    try:
        proof = await _cached(run, lambda: sleep(0)).proof(rest)
    except ConfigurationError:
        run.expect(run.client.configuration.epoch > 1, "it lacks the only configuration")
    else:
        if proof is not None:
            run.saw(run.key, "a proven result", lambda value: value is not None).sees_stale = True
            run.expect(read_proof(proof, None).namespace == run.client.namespace_name, "it is of another namespace")


@ACTIONS.on(*VALUES, weight=0.5)
async def _clear(run: ActionRun) -> None:
    ending = run.draw.choice(("", "a", "a", "b"))
    keys = [key for key in run.family.keys if key.name.endswith(ending)]
    await listings.deleting(run, keys, _cached(run, lambda: sleep(0), ending).clear)
