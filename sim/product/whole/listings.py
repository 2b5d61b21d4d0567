"""Actions that list keys, or delete the listed ones. A listing judges each key at a moment of its own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from fnmatch import fnmatchcase
from typing import Final

from quorumcache.errors import Misuse
from sim.product.whole.action_run import ActionRun, Actions
from sim.product.whole.records import COLLECTIONS, VALUES, Key

ACTIONS: Final = Actions()


def _pattern(t: ActionRun) -> str:
    return t.family.prefix + t.draw.choice(("*", "a", "a?", "*b", "[a-c]*"))


def _matching(t: ActionRun, pattern: str) -> list[Key]:
    return [key for key in t.records.keys_of(t.family.space) if fnmatchcase(key.name, pattern)]


@ACTIONS.on(*VALUES, *COLLECTIONS)
async def _list(t: ActionRun) -> None:
    pattern = _pattern(t) if t.flip(0.3) else None
    prefix = "" if pattern else t.draw.choice(("", t.family.prefix, t.key.name))
    if t.flip():
        found = [name async for name in t.client.keys(prefix, pattern=pattern)]
    else:
        found, cursor, limit, epoch = [], None, t.draw.choice((1, 2, 10_000)), t.client.configuration.epoch
        while True:
            try:
                page = await t.client.scan(prefix, limit, cursor, pattern=pattern)
            except Misuse:
                if t.client.configuration.epoch == epoch:
                    raise
                return
            t.expect(len(page.keys) <= limit, f"a page has more than {limit} keys")
            found += page.keys
            if (cursor := page.cursor) is None:
                break
    keys = _matching(t, pattern or prefix + "*")
    t.expect(len(found) == sum(key.name in found for key in keys), f"{pattern or prefix!r} gives {found}")
    for key in keys:
        t.saw_existence(key, key.name in found).sees_stale = True


async def deleting(t: ActionRun, keys: Sequence[Key], call: Callable[[], Awaitable[int]]) -> None:
    """Make a call that deletes `keys` and counts them. After any error, some may be deleted."""
    steps = {key: t.may(key, "is deleted if listed", lambda old: None) for key in keys}
    for step in steps.values():
        step.sees_stale = True
    deleted = await call()
    with t.writing(steps):
        t.expect(deleted <= len(keys), f"it has deleted {deleted} of {len(keys)} keys")
    if not deleted or (deleted == len(keys) and t.is_calm):
        for key in keys:
            t.saw_existence(key, bool(deleted)).sees_stale = True


@ACTIONS.on(*VALUES, *COLLECTIONS, weight=0.3)
async def _delete_listed(t: ActionRun) -> None:
    if t.is_calm and t.flip(0.3):
        await deleting(t, _matching(t, "*"), t.client.clear)
    elif t.flip():
        await deleting(t, _matching(t, t.key.name + "*"), lambda: t.client.delete_prefix(t.either(t.key.name)))
    else:
        await deleting(t, _matching(t, pattern := _pattern(t)), lambda: t.client.delete_pattern(pattern))
