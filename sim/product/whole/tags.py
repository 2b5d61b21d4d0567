"""Actions of tags. A call that begins after an invalidation has returned gets no result whose loader began before it.

Each loader and each invalidation draws a rising number at its start. A loader returns its number. Listings show tagged
results, but `get` does not. So they have namespaces of their own, outside the model.
"""

from contextlib import AsyncExitStack
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.errors import Unavailable
from sim.machines.stops import log_uniform
from sim.product.whole.action_run import SMALL_BYTES_MAX, ActionRun, Actions

ACTIONS: Final = Actions()
_SPACES: Final = ("default", "secret")


def _client(run: ActionRun) -> Client:
    return run.program.within(f"tagged-{run.family.space}")


def _tags(run: ActionRun) -> list[str]:
    return [run.family.prefix, f"of {run.key.name}"]


async def _checked_result(run: ActionRun, work_s: float, **options: Any) -> int:
    """Return the result of one call, and give the verdict on it."""
    client = _client(run)
    name = run.key.name

    padding = b" " * (SMALL_BYTES_MAX if run.draw.random() < 0.25 else 0)  # The result then has pages.

    async def loader(name: str = name) -> bytes:
        number = next(run.records.numbers)
        run.tell(f"loader {number} of {name} begins")
        await run.work(work_s)
        return b"%d" % number + padding

    invalidated = max(run.family.invalidated[each] for each in (name, *_tags(run)))
    options["on_unavailable"] = "raise"  # Then the promise holds in outages too.
    if run.flip():
        found = await client.get_or_set(name, loader, tags=_tags(run), **options)
    else:
        found = await client.cached(loader, key="{name}", tags=[run.family.prefix, "of {name}"], **options)(name)
    text = run.tell(f"{name} gives the result of loader {int(found)}, after invalidation {invalidated}")
    run.records.expect(int(found) > invalidated, text, "invalidation")
    return int(found)


@ACTIONS.on(*_SPACES)
async def load(run: ActionRun) -> None:
    """Get a tagged result, perhaps in a scope, and perhaps again after an invalidation."""
    choice = run.draw.choice
    options = {
        "ttl": choice((0.2, 600, 600)),
        "stale": choice((0, 5)),
        "eagerness": choice((0, 1, 1e6)),
        "lock": choice((None, None, "locks")),
        "lock_ttl": 0.5,
        "background": run.flip(0.3),
    }
    await _checked_result(run, log_uniform(run.draw, 0.003, 0.3), **options)
    if run.flip(0.3):
        await invalidate(run)
    async with AsyncExitStack() as stack:
        if run.flip(0.3):
            await stack.enter_async_context(_client(run).scope())
        await _checked_result(run, 0.003, **options)


@ACTIONS.on(*_SPACES)
async def invalidate(run: ActionRun) -> None:
    """Invalidate some tags of a key, or delete the key."""
    number = next(run.records.numbers)
    tags = run.draw.sample(_tags(run), run.draw.choice((0, 1, 1, 1, 2)))
    names = tags or [run.key.name]
    run.tell(f"invalidation {number} of {names} begins")
    await (_client(run).invalidate_tags(*tags) if tags else _client(run).delete(run.key.name))
    run.tell(f"invalidation {number} has ended")
    for name in names:
        run.family.invalidated[name] = max(run.family.invalidated[name], number)


@ACTIONS.on(*_SPACES, weight=0, place="task")
async def _hit(run: ActionRun) -> None:
    """Demand a hit after the faults, as the actions of duties.py do."""
    first = await _checked_result(run, 0, ttl=600, eagerness=0)
    if await _checked_result(run, 0, ttl=600, eagerness=0) != first:
        raise Unavailable("the tagged result is not kept")
