"""Actions on keys with one value: single and bulk calls."""

from typing import Final

from quorumcache.core.client.outcome import Found
from quorumcache.driver.runtime.outcomes import check_written
from quorumcache.errors import ConfigurationError
from quorumcache.files.proof import read_proof
from sim.product.whole.action_run import MISSING, SMALL_BYTES_MAX, ActionRun, Actions
from sim.product.whole.model import FOR_EVER, Life, Step, Value
from sim.product.whole.records import VALUES, Key

ACTIONS: Final = Actions()
#: The client's own formats add up to so many bytes to a value.
_WRAPPING_BYTES: Final = 32


def may_have_pages(content: object) -> bool:
    """Return whether the content may be stored as a large value."""
    return isinstance(content, bytes) and len(content) > SMALL_BYTES_MAX - _WRAPPING_BYTES


def put(run: ActionRun, key: Key, content: bytes | None, life: Life = FOR_EVER) -> Step:
    """Note a write of `content`, or a deletion for MISSING."""
    value = None if content is MISSING else Value(content, life)
    step = run.may(key, f"= {content!r:.40} for {life.ttl_s}", lambda old: value, is_news=not life.is_short)
    step.overwrites = True
    key.known.append(content)
    run.overwrites(key).append(step)
    return step


def _strictness(run: ActionRun) -> tuple[bool | None, bool]:
    """Return an argument `strict`, and whether a miss is certain with it."""
    strict = run.draw.choice((None, None, True, False))
    return strict, strict is not False or run.is_calm


@ACTIONS.on(*VALUES, weight=5)
async def get(run: ActionRun) -> None:
    """Read one value."""
    strict, is_sure = _strictness(run)
    if (found := await run.client.get(run.either(run.key.name), MISSING, strict=strict)) is not MISSING or is_sure:
        run.saw(run.key, found)


@ACTIONS.on(*VALUES, weight=2)
async def ttl(run: ActionRun) -> None:
    """Read a time to live."""
    run.saw_ttl(run.key, await run.client.ttl(run.key.name))


@ACTIONS.on(*VALUES, weight=2)
async def _get_many(run: ActionRun) -> None:
    strict, is_sure = _strictness(run)
    keys = {run.either(key.name): key for key in run.keys}
    found = await run.client.get_many(iter([*keys, *keys]), strict=strict)
    run.expect(found.keys() <= keys.keys(), f"it gives other keys: {found}")
    for name, key in keys.items():
        if name in found or is_sure:
            run.saw(key, found.get(name, MISSING))


@ACTIONS.on(*VALUES)
async def _exists(run: ActionRun) -> None:
    strict, is_sure = _strictness(run)
    if (exists := await run.client.exists(run.key.name, strict=strict)) or is_sure:
        run.saw_existence(run.key, exists)


@ACTIONS.on(*VALUES, weight=0.3)
async def _prove(run: ActionRun) -> None:
    try:
        found = await run.client.get(run.key.name, with_proof=True)
    except ConfigurationError:
        run.expect(run.client.configuration.epoch > 1, "it lacks the only configuration")
    else:
        run.saw(run.key, found[0] if found else MISSING)
        if found:
            proven = read_proof(found[1], None)
            run.expect(proven.namespace == run.client.namespace_name, "the proof is of another namespace")


@ACTIONS.on(*VALUES, weight=0.5)
async def _audit(run: ActionRun) -> None:
    if isinstance(found := await run.client.read(run.key.name), Found):
        data = run.client.data_of(run.key.name, found)
        run.saw(run.key, data, lambda value: value is not None and (value.content or b"") == data).sees_stale = True


@ACTIONS.on(*VALUES, weight=5)
async def set_value(run: ActionRun) -> None:
    """Write one value."""
    content, (given, life) = run.content(), run.ttl()
    with run.writing(put(run, run.key, content, life)):
        if run.flip(0.8):
            await run.client.set(run.either(run.key.name), content, ttl=given)
        else:
            check_written(await run.client.write(run.key.name, content, ttl=given))


@ACTIONS.on(*VALUES, weight=1.5)
async def _delete(run: ActionRun) -> None:
    with run.writing(put(run, run.key, MISSING)):
        await run.client.delete(run.either(run.key.name))


@ACTIONS.on(*VALUES, weight=1.5)
async def _set_many(run: ActionRun) -> None:
    items, (given, life) = {key.name: run.content() for key in run.keys}, run.ttl()
    with run.writing({key.name: put(run, key, items[key.name], life) for key in run.keys}):
        await run.client.set_many(items, ttl=given)


@ACTIONS.on(*VALUES, weight=0.5)
async def _delete_many(run: ActionRun) -> None:
    with run.writing({key.name: put(run, key, MISSING) for key in run.keys}):
        await run.client.delete_many(key.name for key in run.keys * 2)


@ACTIONS.on(*VALUES, weight=1.5)
async def touch(run: ActionRun) -> None:
    """Give a key a new time to live."""
    given, life = run.ttl()
    with run.writing(step := run.may(run.key, f"lives for {life.ttl_s}", lambda old: old and old._replace(life=life))):
        existed = await run.client.touch(run.key.name, given)
    run.found(step, existed, lambda old: existed == (old is not None))


@ACTIONS.on(*VALUES)
async def _sweep(run: ActionRun) -> None:
    if run.records.large_chance:
        await run.client.sweep()
