"""Actions for the work that the client has to do, but that a fault may prevent. The model cannot demand such work.

They run only after the faults, and are repeated until they succeed.
"""

from __future__ import annotations

import asyncio
from typing import Final

from quorumcache.client import Change
from quorumcache.errors import LockLost, Unavailable
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import Life, Span
from sim.product.whole.records import VALUES
from sim.product.whole.values import put

ACTIONS: Final = Actions()
_TTL_S: Final = 0.3


def _demand(is_done: object, text: str) -> None:
    if not is_done:
        raise Unavailable(text)


@ACTIONS.on(*VALUES, weight=0)
async def _load_once(t: ActionRun) -> None:
    content, loads = b"<%d>" % next(t.records.numbers), list[int]()

    def loader() -> bytes:
        loads.append(t.now_us)
        _demand(len(loads) == 1, "the loader runs again, and no stale value stands in")
        put(t, t.key, content, Life(Span(t.now_us, t.now_us), _TTL_S, 1))
        return content

    async def get() -> None:
        _demand(await t.client.get_or_set(t.key.name, loader, _TTL_S, stale=1, eagerness=0) == content, "other value")

    with t.writing(put(t, t.key, MISSING)):
        await t.client.delete(t.key.name)
    await asyncio.gather(get(), get())
    await get()
    _demand(len(loads) == 1, "the result is not kept")
    await asyncio.sleep(_TTL_S)
    await get()
    _demand(len(loads) == 2, "an expired value is not loaded again")


@ACTIONS.on(*VALUES, weight=0)
async def _report_without_gap(t: ActionRun) -> None:
    content, name = b"<%d>" % next(t.records.numbers), t.key.name

    async def next_is(*right: object) -> None:
        change = await watch.next(1)
        found = isinstance(change, Change) and (change.deleted, change.value, change.writer, change.expired)
        _demand(found == right, f"the watch reports {change}")

    async with t.client.watch(key=name, values=True, interval=0.01, expired=True) as watch:
        with t.writing(put(t, t.key, MISSING)):
            await t.client.delete(name)
        await next_is(True, None, t.client.writer, False)
        with t.writing(put(t, t.key, content, Life(t.span, _TTL_S))):
            await t.client.set(name, content, ttl=_TTL_S)
        await next_is(False, content, t.client.writer, False)
        await next_is(True, None, None, True)


@ACTIONS.on("locks", weight=0)
async def _renew_and_release(t: ActionRun) -> None:
    try:
        async with t.client.lock("renewed", _TTL_S, renew=True):
            await asyncio.sleep(3 * _TTL_S)
    except LockLost:
        _demand(False, "the lock is not renewed")
    await t.client.lock("renewed", _TTL_S, wait=0).acquire()
