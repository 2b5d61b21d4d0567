"""Actions for the work that the client has to do, but that a fault may prevent. The model cannot demand such work.

They run only after the faults, and are repeated until they succeed.
"""

import asyncio
from typing import Final

from quorumcache.client import WatchEvent
from quorumcache.errors import LockLost, Unavailable
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import Life, Span
from sim.product.whole.records import VALUES
from sim.product.whole.values import put
from sim.product.world.blocking import sleep

ACTIONS: Final = Actions()
_TTL_S: Final = 0.3


def _demand(is_done: object, text: str) -> None:
    if not is_done:
        raise Unavailable(text)


@ACTIONS.on(*VALUES, weight=0, place="task")
async def _load_once(run: ActionRun) -> None:
    content = b"<%d>" % next(run.records.numbers)
    loads = list[int]()

    def loader() -> bytes:
        loads.append(run.now_us)
        _demand(len(loads) == 1, "the loader runs again, and no stale value stands in")
        put(run, run.key, content, Life(Span(run.now_us, run.now_us), _TTL_S, 1))
        return content

    async def get() -> None:
        found = await run.client.get_or_set(run.key.name, loader, _TTL_S, stale=1, eagerness=0)
        _demand(found == content, "other value")

    with run.writing(put(run, run.key, MISSING)):
        await run.client.delete(run.key.name)
    await asyncio.gather(get(), get())
    await get()
    _demand(len(loads) == 1, "the result is not kept")
    await sleep(_TTL_S)
    await get()
    _demand(len(loads) == 2, "an expired value is not loaded again")


@ACTIONS.on(*VALUES, weight=0)
async def _report_without_gap(run: ActionRun) -> None:
    content = b"<%d>" % next(run.records.numbers)
    name = run.key.name

    async def next_is(*right: object) -> None:
        change = await watch.next(1)
        found = isinstance(change, WatchEvent) and (change.deleted, change.value, change.writer, change.expired)
        _demand(found == right, f"the watch reports {change}")

    async with run.client.watch(key=name, values=True, interval=0.01, expired=True) as watch:
        with run.writing(put(run, run.key, MISSING)):
            await run.client.delete(name)
        await next_is(True, None, run.client.writer, False)
        with run.writing(put(run, run.key, content, Life(run.span, _TTL_S))):
            await run.client.set(name, content, ttl=_TTL_S)
        await next_is(False, content, run.client.writer, False)
        await next_is(True, None, None, True)


@ACTIONS.on("locks", weight=0)
async def _renew_and_release(run: ActionRun) -> None:
    try:
        async with run.client.lock("renewed", _TTL_S, renew=True):
            await sleep(3 * _TTL_S)
    except LockLost:
        _demand(False, "the lock is not renewed")
    await run.client.lock("renewed", _TTL_S, wait=0).acquire()
