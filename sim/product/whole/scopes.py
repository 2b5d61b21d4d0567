"""Requests that run in a scope (docs/python/scopes.md).

A read may be as old as the last barrier, up to the promised age. A deferred write ends with the next barrier.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from quorumcache.driver.scopes.scope import SCOPE
from quorumcache.errors import LockLost, QuorumCacheError
from quorumcache.frameworks.asgi import ScopeMiddleware
from sim.product.whole import exact, values
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import Life, Span, Step
from sim.product.whole.records import VALUES, Key
from sim.product.world.blocking import sleep

ACTIONS: Final = Actions()
#: A read is used for the first time, or for three round trips up to the second time.
_AGE_US: Final = (50_000, 1_000_000)
_LOCK_S: Final = 1


class Request:
    """The calls of one scope. Inner scopes are those of `owner`, which is a client or a backend."""

    def __init__(self, run: ActionRun, owner: Any) -> None:
        self._run = run
        self._owner = owner
        self.defers = run.flip(0.7)
        self._barrier_us = run.now_us
        self._warnings_count = len(run.program.process.warnings)
        #: The deferred writes since the last barrier, each with the time at which its time to live may begin.
        self._deferred: list[tuple[Step, Span]] = []
        #: The last write of each key, and its content.
        self._own: dict[Key, tuple[Step, object]] = {}

    async def serve(self, frame: Callable[[Callable[[], Awaitable[None]]], Awaitable[object]]) -> None:
        """Let `frame` call a body in a scope. However that ends, each write is done or its failure is reported."""
        run = self._run
        with suppress(LockLost), run.any_ending() as end:

            async def body() -> None:
                weights = {self._read: 4, self._write: 6, self._pause: 2, self._let_other: 4, self._barrier: 1}
                weights |= {self._atomic: 2, self._locked: 1, self._nested: 2}
                for step in run.draw.choices(list(weights), list(weights.values()), k=run.draw.randint(1, 6)):
                    await step()
                    if run.flip(0.6):
                        await self._read()
                end()

            try:
                await frame(body)
            except BaseException as error:
                logged = run.program.process.warnings[self._warnings_count :]
                is_raised = any(isinstance(each, QuorumCacheError) for each in (error, error.__cause__))
                if not (is_raised or "deferred write" in str(logged)):
                    self.note_barrier()
                raise
            self.note_barrier()
        await self._let_other(may_write=False)

    def note_barrier(self, began_us: int = 0) -> None:
        """Note that the deferred writes are complete, and that reads are not older than `began_us`."""
        self._barrier_us = max(self._barrier_us, began_us)
        while self._deferred:
            step, life = self._deferred.pop()
            with self._run.writing(step):
                life.end_us = self._run.now_us

    def _key(self) -> Key:
        return self._run.key if self._run.flip(0.7) else self._run.draw.choice(self._run.family.keys)

    async def _read(self, *follows: Step) -> None:
        spans: list[Span] = self._run.program.kept("reads in scopes", list)
        with self._run.part() as run:
            spans.append(run.span)
            if run.flip(0.7) or follows:
                keys = [run.key if follows else self._key()]
                found: Any = {keys[0].name: await run.client.get(keys[0].name, MISSING)}
            else:
                keys = run.family.keys
                found = await run.client.get_many([key.name for key in keys])
            trip_us = max(min(each.end_us, run.now_us) - each.start_us for each in spans)
            since_us = max(self._barrier_us, run.span.start_us - min(max(_AGE_US[0], 3 * trip_us), _AGE_US[1]))
            if run.now_us == run.span.start_us:  # The model's clocks are too coarse for a value from memory.
                left_s = await run.client.ttl(keys[0].name)
                run.expect(run.now_us > run.span.start_us or left_s is None or left_s > 0, "it shows an expired value")
            for key in keys:
                step = run.saw(key, content := found.get(key.name, MISSING))
                step.span, (own, written) = Span(since_us, run.now_us), self._own.get(key, (None, None))
                step.follows = [*follows, *filter(None, [own])]
                if own and not own.is_certain and content in (MISSING, written):
                    # The scope shows a write that has not happened yet, and that may still fail.
                    step.span, step.needs = Span(since_us), own

    async def _write(self) -> None:
        with self._run.part() as run:
            key, (ttl, life), kind = self._key(), run.ttl(), run.draw.random()
            ttl, ttl_s = (0.02, 0.02) if kind > 0.8 else (ttl, life.ttl_s)
            content, life = MISSING if kind < 0.2 else run.content(), Life(Span(run.now_us), ttl_s)
            step = values.put(run, key, content, life)
            step.follows = [self._own[key][0]] if key in self._own else []
            self._own[key], client = (step, content), run.client
            if content is MISSING:
                await (client.delete(key.name) if run.flip() else client.delete_many([key.name]))
            else:
                await (
                    client.set(key.name, content, ttl=ttl)
                    if run.flip()
                    else client.set_many({key.name: content}, ttl=ttl)
                )
            self._deferred.append((step, life.span))
            if not self.defers:
                self.note_barrier()

    async def _pause(self) -> None:
        await sleep(self._run.draw.choice((0.005, 0.03, 0.03, 0.12)))

    async def _let_other(self, *, may_write: bool = True) -> None:
        """Read or write the key as another request would."""
        token = SCOPE.set(None)
        try:
            await sleep(1e-5)  # Spans that touch overlap.
            with self._run.part() as run:
                await (values.set_value if may_write and run.flip(0.8) else values.get)(run)
            await sleep(1e-5)
        finally:
            SCOPE.reset(token)

    async def _barrier(self) -> None:
        client = self._run.client
        began_us = self._run.now_us
        await self._run.draw.choice((client.barrier, client.counter("none").value, client.scan))()
        self.note_barrier(began_us)
        await self._let_other(may_write=False)

    async def _nested(self) -> None:
        """An inner scope asks the nodes again."""
        outer_defers, self.defers = self.defers, self._run.flip()
        outer_writes, self._deferred = self._deferred, []  # The outer scope reports their errors.
        try:
            async with self._owner.scope(defer_writes=self.defers):
                self._barrier_us = self._run.now_us
                for step in self._run.draw.choices((self._read, self._write), (2, 1), k=2):
                    await step()
            self.note_barrier()
        finally:
            self.defers, self._deferred = outer_defers, outer_writes + self._deferred

    async def _atomic(self) -> None:
        """Make a call that is a barrier, and comes after the deferred writes."""
        with self._run.part() as run:
            run.follows = [step for step, _ in self._deferred]
            if run.family.space == "exact":
                await run.draw.choice((exact.cas, exact.incr, exact.append))(run)
            else:
                await values.touch(run)
        self.note_barrier(run.span.start_us)

    async def _locked(self) -> None:
        """The next holder of a lock sees the writes of the last one, unless the lock has expired."""
        run = self._run
        began_us = self._run.now_us
        async with run.program.within("locks").lock(f"for {run.key.name}", _LOCK_S, wait=0.3) as lock:
            self.note_barrier(began_us)
            left_by, held_until_us = run.key.guarded
            await self._read(*(left_by if run.now_us < held_until_us else ()))
            await self._write()
            run.key.guarded = [step for step, _ in self._deferred], run.now_us + round(lock.left * 1e6)
            began_us = run.now_us
        self.note_barrier(began_us)
        await self._let_other(may_write=False)


@ACTIONS.on(*VALUES, weight=5)
async def _block(run: ActionRun) -> None:
    async def frame(body: Callable[[], Awaitable[None]]) -> None:
        async with run.client.scope(defer_writes=request.defers):
            await body()

    await (request := Request(run, run.client)).serve(frame)


@ACTIONS.on(*VALUES, weight=0.5)
async def look(run: ActionRun) -> None:
    """Read one key in a scope, which first checks the client's copy."""
    async with run.client.scope():
        run.saw(run.key, await run.client.get(run.key.name, MISSING))


@ACTIONS.on(*VALUES, place="task")
async def _asgi(run: ActionRun) -> None:
    async def frame(body: Callable[[], Awaitable[None]]) -> None:
        async def app(_request: object, _receive: object, send: Any) -> None:
            await body()
            await send({"type": "http.response.start"})

        async def send(_message: object) -> None:
            request.note_barrier()
            await asyncio.sleep(0.01)

        await ScopeMiddleware(app, run.client, defer_writes=request.defers)({"type": "http"}, asyncio.Future, send)

    await (request := Request(run, run.client)).serve(frame)


async def outlast_revocation(run: ActionRun) -> None:
    """Keep reading a key whose only writer is being revoked. A new epoch is a barrier."""
    client = run.client
    epoch = run.records.cluster.signed.configuration.epoch
    async with client.scope():
        revoked = run.key.known[-1]
        for number in range(100):
            await client.get(f"news{number}")
            is_revoked = client.configuration.epoch > epoch
            run.expect(await client.get(run.key.name) != revoked or not is_revoked, "a scope shows a revoked value")
            if is_revoked:
                return


@ACTIONS.on("default", "exact", weight=0)
async def _page_in_one_round_trip(run: ActionRun) -> None:
    names = [key.name for key in run.family.keys]
    with run.writing({key.name: values.put(run, key, b"part", run.default_life) for key in run.family.keys}):
        await run.client.set_many(dict.fromkeys(names, b"part"))
    for _ in range(20):
        async with run.client.scope():
            await run.client.get(names[0])
            first_us = run.now_us
            if [await run.client.get(name) for name in names] == [b"part"] * len(names) and run.now_us == first_us:
                return
        await sleep(0.05)
    run.records.expect(False, "20 requests for one page have all needed several round trips", "usefulness")
