"""Actions through a near cache. Each program has one for each namespace."""

from dataclasses import dataclass, field
from typing import Final

from quorumcache.client import NearCache
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import Span
from sim.product.whole.records import VALUES, Key
from sim.product.whole.values import put
from sim.product.world.blocking import is_in_thread, sleep

ACTIONS: Final = Actions()


@dataclass
class _Near:
    cache: NearCache
    staleness_s: float
    entries_max: int
    #: Key -> when the cache was last told to forget it.
    forgotten_us: dict[Key, int] = field(default_factory=dict)


def _near(run: ActionRun) -> _Near:
    def make() -> _Near:
        staleness_s = run.draw.choice((0, 0, 0.3, 2))
        most = run.draw.choice((2, 100))
        cache = run.client.near(staleness=staleness_s, entries_max=most, bytes_max=run.draw.choice((1000, 1 << 20)))
        return _Near(cache, staleness_s, most)

    return run.program.kept(("near", run.family.space, is_in_thread()), make)


@ACTIONS.on(*VALUES, weight=7)
async def near_get(run: ActionRun) -> None:
    """Read through the near cache."""
    near = _near(run)
    name = run.key.name
    keys = [run.key]
    forgotten_us = dict(near.forgotten_us)
    oldest_us = run.now_us - round(near.staleness_s * 1e6)
    if run.flip():
        found = await near.cache.get_many(key.name for key in run.keys)
        keys = run.keys
    elif entry := near.cache.peek(name):
        found = {name: near.cache.value_of(entry, MISSING)}
    else:
        found = {name: await near.cache.get(name, MISSING)}
    for key in keys:
        run.saw(key, found.get(key.name, MISSING)).span = Span(max(oldest_us, forgotten_us.get(key, 0)), run.now_us)
    run.expect(near.cache.counts["entries"] <= near.entries_max, f"it has outgrown its bound: {near.cache.counts}")


@ACTIONS.on(*VALUES, weight=3)
async def _near_write(run: ActionRun) -> None:
    near, (given, life), is_bulk, deletes = _near(run), run.ttl(), run.flip(0.3), run.flip(0.3)
    keys = run.keys if is_bulk else [run.key]
    cache = near.cache
    name = run.key.name
    items: dict[str | bytes, bytes] = {key.name: MISSING if deletes else run.content() for key in keys}
    with run.writing({key.name: put(run, key, items[key.name], life) for key in keys}):
        if deletes:
            await (cache.delete_many(items) if is_bulk else cache.delete(name))
        else:
            await (cache.set_many(items, ttl=given) if is_bulk else cache.set(name, items[name], ttl=given))
    near.forgotten_us |= dict.fromkeys(keys, run.now_us + 1)
    if run.flip():
        await sleep(run.draw.uniform(0.001, 0.02))
        await near_get(run)


@ACTIONS.on(*VALUES, weight=0.5)
async def _near_forget(run: ActionRun) -> None:
    near = _near(run)
    if run.flip():
        near.cache.forget(run.key.name)
    elif run.is_calm and run.flip():
        await near.cache.close()
    else:
        near.cache.clear()
    near.forgotten_us[run.key] = run.now_us
