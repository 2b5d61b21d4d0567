"""Actions through a near cache. Each program has one for each namespace."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Final

from quorumcache.client import NearCache
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import Span
from sim.product.whole.records import VALUES, Key
from sim.product.whole.values import put

ACTIONS: Final = Actions()


@dataclass
class _Near:
    cache: NearCache
    staleness_s: float
    entries_max: int
    #: Key -> when the cache was last told to forget it.
    forgotten_us: dict[Key, int] = field(default_factory=dict)


def _near(t: ActionRun) -> _Near:
    def make() -> _Near:
        staleness_s, most = t.draw.choice((0, 0, 0.3, 2)), t.draw.choice((2, 100))
        cache = t.client.near(staleness=staleness_s, entries_max=most, bytes_max=t.draw.choice((1000, 1 << 20)))
        return _Near(cache, staleness_s, most)

    return t.program.kept(("near", t.family.space), make)


@ACTIONS.on(*VALUES, weight=7)
async def _near_get(t: ActionRun) -> None:
    near, name, keys = _near(t), t.key.name, [t.key]
    forgotten_us, oldest_us = dict(near.forgotten_us), t.now_us - round(near.staleness_s * 1e6)
    if t.flip():
        found = await near.cache.get_many(key.name for key in t.keys)
        keys = t.keys
    elif t.flip() and (entry := near.cache.peek(name)):
        found = {name: near.cache.value_of(entry, MISSING)}
    else:
        found = {name: await near.cache.get(name, MISSING)}
    for key in keys:
        t.saw(key, found.get(key.name, MISSING)).span = Span(max(oldest_us, forgotten_us.get(key, 0)), t.now_us)
    t.expect(near.cache.counts["entries"] <= near.entries_max, f"it has outgrown its bound: {near.cache.counts}")


@ACTIONS.on(*VALUES, weight=3)
async def _near_write(t: ActionRun) -> None:
    near, (given, life), is_bulk, deletes = _near(t), t.ttl(), t.flip(0.3), t.flip(0.3)
    keys, cache, name = t.keys if is_bulk else [t.key], near.cache, t.key.name
    items: dict[str | bytes, bytes] = {key.name: MISSING if deletes else t.content() for key in keys}
    with t.writing({key.name: put(t, key, items[key.name], life) for key in keys}):
        if deletes:
            await (cache.delete_many(items) if is_bulk else cache.delete(name))
        else:
            await (cache.set_many(items, ttl=given) if is_bulk else cache.set(name, items[name], ttl=given))
    near.forgotten_us |= dict.fromkeys(keys, t.now_us + 1)
    if t.flip():
        await asyncio.sleep(t.draw.uniform(0.001, 0.02))
        await _near_get(t)


@ACTIONS.on(*VALUES, weight=0.5)
async def _near_forget(t: ActionRun) -> None:
    near = _near(t)
    if t.flip():
        near.cache.forget(t.key.name)
    elif t.is_calm:
        await near.cache.close()
    else:
        near.cache.clear()
    near.forgotten_us[t.key] = t.now_us
