"""Actions that list keys, or delete the listed ones. A listing judges each key at a moment of its own."""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Any, Final

from quorumcache.errors import Misuse
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.records import COLLECTIONS, VALUES, Key
from sim.product.world.blocking import is_in_thread

ACTIONS: Final = Actions()


def _pattern(run: ActionRun) -> str:
    return run.family.prefix + run.draw.choice(("*", "a", "a?", "*b", "[a-c]*"))


def _matching(run: ActionRun, pattern: str) -> list[Key]:
    return [key for key in run.records.keys_of(run.family.space) if fnmatchcase(key.name, pattern)]


@ACTIONS.on(*VALUES, *COLLECTIONS)
async def list_keys(run: ActionRun) -> None:
    """List keys by a prefix or a pattern, at once or in pages."""
    pattern = _pattern(run) if run.flip(0.3) else None
    prefix = "" if pattern else run.draw.choices(("", run.family.prefix, run.key.name), (1, 6, 3))[0]
    if run.flip():
        found = [name async for name in run.client.keys(prefix, pattern=pattern)]
    else:
        found = []
        cursor = None
        limit = run.draw.choice((1, 2, 10_000))
        epoch = run.client.configuration.epoch
        while True:
            try:
                page = await run.client.scan(prefix, limit, cursor, pattern=pattern)
            except Misuse:
                if run.client.configuration.epoch == epoch:
                    raise
                return
            run.expect(len(page.keys) <= limit, f"a page has more than {limit} keys")
            found += page.keys
            if (cursor := page.cursor) is None:
                break
    found = [name for name in found if not run.records.is_of_gateway(name)]
    keys = _matching(run, pattern or prefix + "*")
    run.expect(len(found) == sum(key.name in found for key in keys), f"{pattern or prefix!r} gives {found}")
    for key in keys:
        run.saw_existence(key, key.name in found).sees_stale = True


@ACTIONS.on(*VALUES, *COLLECTIONS, weight=0.5)
async def _mirror(run: ActionRun) -> None:
    """Read the keys of a family through a new mirror. copies.py keeps a mirror for the whole run."""
    options: dict[str, Any] = {"on_change": bool, "refresh": "1m", "bytes_max": 1 << 20}
    if has_fallback := run.flip(0.3):
        options["fallback"] = {run.key.name: b"fallback"}
    syncs = has_fallback or run.flip(0.3)  # Without it, an outage at the start would leave the fallback.
    if is_in_thread():
        with run.program.blocking_within(run.family.space).mirror(run.family.prefix, **options) as blocking:
            if syncs:
                blocking.sync()
            found = blocking.copy()
    else:
        async with run.client.mirror(run.family.prefix, **options) as mirror:
            if syncs:
                await mirror.sync()
            found = mirror.copy()
    closed = blocking if is_in_thread() else mirror
    shown = {name: closed.get(name) for name in closed.keys()}  # noqa: SIM118 - this calls the method
    run.expect(closed.is_stale and len(closed.values()) == len(shown), "a closed mirror is not stale, or changes")
    run.expect(dict(closed.items()) == shown, "the items of a closed mirror differ from its look-ups")
    for key in run.family.keys:
        if key.space in VALUES:
            run.saw(key, found.get(key.name, MISSING))
        else:
            run.saw_existence(key, key.name in found)


async def deleting(run: ActionRun, keys: Sequence[Key], call: Callable[[], Any], *, counts: bool = True) -> None:
    """Make a call that deletes `keys`, and may count them. After any error, some may be deleted."""
    steps = {key: run.may(key, "is deleted if listed", lambda old: None) for key in keys}
    for step in steps.values():
        step.sees_stale = True
    deleted = await call()
    with run.writing(steps):
        run.expect(not counts or deleted <= len(keys), f"it has deleted {deleted} of {len(keys)} keys")
    if counts and (not deleted or (deleted == len(keys) and run.is_calm)):
        for key in keys:
            run.saw_existence(key, bool(deleted)).sees_stale = True


@ACTIONS.on(*VALUES, *COLLECTIONS, weight=0.3)
async def _delete_listed(run: ActionRun) -> None:
    if run.is_calm and run.records.gateways is None and run.flip(0.3):
        await deleting(run, _matching(run, "*"), run.client.clear)
    elif run.flip():
        await deleting(
            run, _matching(run, run.key.name + "*"), lambda: run.client.delete_prefix(run.either(run.key.name))
        )
    else:
        await deleting(run, _matching(run, pattern := _pattern(run)), lambda: run.client.delete_pattern(pattern))
