"""Actions on keys with one value: single and bulk calls."""

from __future__ import annotations

from typing import Final

from quorumcache.core.client.outcome import Found
from quorumcache.driver.runtime.outcomes import check_written
from quorumcache.errors import ConfigurationError, InvalidValue
from quorumcache.files.proof import check_proof
from sim.product.whole.action_run import MISSING, SMALL_BYTES_MAX, ActionRun, Actions
from sim.product.whole.model import FOR_EVER, Life, Step, Value
from sim.product.whole.records import VALUES, Key

ACTIONS: Final = Actions()
#: The client's own formats add up to so many bytes to a value.
_WRAPPING_BYTES: Final = 32


def may_have_pages(content: object) -> bool:
    """Return whether the content may be stored as a large value."""
    return isinstance(content, bytes) and len(content) > SMALL_BYTES_MAX - _WRAPPING_BYTES


def put(t: ActionRun, key: Key, content: bytes | None, life: Life = FOR_EVER) -> Step:
    """Note a write of `content`, or a deletion for MISSING."""
    value = None if content is MISSING else Value(content, life)
    step = t.may(key, f"= {content!r:.40} for {life.ttl_s}", lambda old: value, is_news=not life.is_short)
    step.overwrites = True
    key.known.append(content)
    t.overwrites(key).append(step)
    return step


def _strictness(t: ActionRun) -> tuple[bool | None, bool]:
    """Return an argument `strict`, and whether a miss is certain with it."""
    strict = t.draw.choice((None, None, True, False))
    return strict, strict is not False or t.is_calm


@ACTIONS.on(*VALUES, weight=5)
async def get(t: ActionRun) -> None:
    """Read one value."""
    strict, is_sure = _strictness(t)
    if (found := await t.client.get(t.either(t.key.name), MISSING, strict=strict)) is not MISSING or is_sure:
        t.saw(t.key, found)


@ACTIONS.on(*VALUES, weight=2)
async def ttl(t: ActionRun) -> None:
    """Read a time to live."""
    t.saw_ttl(t.key, await t.client.ttl(t.key.name))


@ACTIONS.on(*VALUES, weight=2)
async def _get_many(t: ActionRun) -> None:
    strict, is_sure = _strictness(t)
    keys = {t.either(key.name): key for key in t.keys}
    found = await t.client.get_many(iter([*keys, *keys]), strict=strict)
    t.expect(found.keys() <= keys.keys(), f"it gives other keys: {found}")
    for name, key in keys.items():
        if name in found or is_sure:
            t.saw(key, found.get(name, MISSING))


@ACTIONS.on(*VALUES)
async def _exists(t: ActionRun) -> None:
    strict, is_sure = _strictness(t)
    if (exists := await t.client.exists(t.key.name, strict=strict)) or is_sure:
        t.saw_existence(t.key, exists)


@ACTIONS.on(*VALUES, weight=0.3)
async def _prove(t: ActionRun) -> None:
    try:
        found = await t.client.get(t.key.name, with_proof=True)
    except ConfigurationError:
        t.expect(t.client.configuration.epoch > 1, "it lacks the only configuration")
    except InvalidValue:
        t.saw(t.key, "no proof", lambda value: value is not None and may_have_pages(value.content))
    else:
        t.saw(t.key, found[0] if found else MISSING)
        if found:
            check_proof(found[1])


@ACTIONS.on(*VALUES, weight=0.5)
async def _audit(t: ActionRun) -> None:
    if isinstance(found := await t.client.read(t.key.name), Found):
        data = t.client.data_of(t.key.name, found)
        t.saw(t.key, data, lambda value: value is not None and (value.content or b"") == data).sees_stale = True


@ACTIONS.on(*VALUES, weight=5)
async def set_value(t: ActionRun) -> None:
    """Write one value."""
    content, (given, life) = t.content(), t.ttl()
    with t.writing(put(t, t.key, content, life)):
        if t.flip(0.8):
            await t.client.set(t.either(t.key.name), content, ttl=given)
        else:
            check_written(await t.client.write(t.key.name, content, ttl=given))


@ACTIONS.on(*VALUES, weight=1.5)
async def _delete(t: ActionRun) -> None:
    with t.writing(put(t, t.key, MISSING)):
        await t.client.delete(t.either(t.key.name))


@ACTIONS.on(*VALUES, weight=1.5)
async def _set_many(t: ActionRun) -> None:
    items, (given, life) = {key.name: t.content() for key in t.keys}, t.ttl()
    with t.writing({key.name: put(t, key, items[key.name], life) for key in t.keys}):
        await t.client.set_many(items, ttl=given)


@ACTIONS.on(*VALUES, weight=0.5)
async def _delete_many(t: ActionRun) -> None:
    with t.writing({key.name: put(t, key, MISSING) for key in t.keys}):
        await t.client.delete_many(key.name for key in t.keys * 2)


@ACTIONS.on(*VALUES, weight=1.5)
async def _touch(t: ActionRun) -> None:
    given, life = t.ttl()
    with t.writing(step := t.may(t.key, f"lives for {life.ttl_s}", lambda old: old and old._replace(life=life))):
        existed = await t.client.touch(t.key.name, given)
    t.found(step, existed, lambda old: existed == (old is not None))


@ACTIONS.on(*VALUES)
async def _sweep(t: ActionRun) -> None:
    if t.records.large_chance:
        await t.client.sweep()
