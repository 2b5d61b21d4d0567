"""Actions on counters, sets, maps and siblings. In the model, each amount, member, name or sibling is a field."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import Any, Final

from quorumcache.client.collections.counter import AMOUNT_MAX
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import Life, Span, Step, Value
from sim.product.whole.records import COLLECTIONS, NAMED, Key

ACTIONS: Final = Actions()
_NAMES: Final = ("x", "xy", "", "\udcff", "n1", "n2", "n3", "n4")
#: A writer that shares keys with the others until it is revoked. The model tells its fields by their names.
PARTNER: Final = "partner"
_HANDLES: Final = {"counters": "counter", "sets": "set_", "maps": "map_", "siblings": "siblings"}


def _handle(t: ActionRun, ttl: object = None) -> Any:
    client = t.client if t.flip(0.8) else t.program.within("default")
    return getattr(client, _HANDLES[t.family.space])(t.either(t.key.name), ttl=ttl)


def _names(t: ActionRun, count: int | None = None) -> list[str]:
    names = t.draw.sample(_NAMES, count or t.draw.choice((0, 1, 1, 1, 1, 2, 2, 3)))
    return [PARTNER + name for name in names] if t.program.writer == PARTNER else names


def _fields(value: Value | None) -> dict[Any, Any]:
    return dict(value.content) if value else {}


def _without(value: Value, names: Collection[Any], *more: tuple[Any, Any]) -> Value:
    return value._replace(content=tuple(sorted([*(each for each in value.content if each[0] not in names), *more])))


def _put(t: ActionRun, name: Any, content: Any, life: Life, replaced: Collection[Any] = ()) -> Step:
    """Note the write of a field. It may create the key first, and is repeated if the key ends meanwhile (§6)."""
    key, names = t.key, (name, *replaced)

    def effect(old: Value | None) -> Value:
        return _without(old or Value((), life), names, (name, content))

    def again(old: Value | None) -> Value | None:
        may_end = any(each.step.span.overlaps(step.span) for each in key.writes if not each.names) or any(
            each.earliest_us <= step.span.end_us and step.span.start_us <= each.latest_us for each in key.lives
        )
        return effect(old) if step.effects and may_end else old

    step = t.may(key, f"[{name!r}] = {content!r:.40} for {life.ttl_s} {[*replaced] or ''}", effect, names, is_news=True)
    key.note_life(life)
    if t.program.writer == PARTNER:
        key.of_partner.add(name)
    t.beside(key, step, lambda old: old or Value((), life))
    t.beside(key, step, again)
    return step


def revoke_partner(t: ActionRun, key: Key) -> Step:
    """Note that `key` loses the fields of `PARTNER`, and nothing else."""
    names = tuple(sorted(key.of_partner))
    return t.may(key, "loses the partner's fields", lambda old: old and _without(old, key.of_partner), names)


def _busy_names(t: ActionRun, key: Key) -> list[Any]:
    """Return the fields that may have changed during the turn. A read sees each of them at a moment of its own."""
    span = t.copied or t.so_far
    return sorted({name for each in key.writes if each.step.span.overlaps(span) for name in each.names})


def saw_field(t: ActionRun, key: Key, name: Any, content: object) -> Step:
    """Note the read of a field. `content` is MISSING, or True if the read only says that the field exists."""
    if content is True:
        return t.saw(key, {name: True}, lambda value: name in _fields(value))
    return t.saw(key, {name: content}, lambda value: bool(_fields(value).get(name, MISSING) == content))


def _saw_all(t: ActionRun, key: Key, result: Any) -> None:
    """Note the read of a whole key: a sum, a dict, or names."""
    if isinstance(result, int):
        result = _amounts_in(t, key, result)
    found = dict(result) if isinstance(result, Mapping) else dict.fromkeys(sorted(result), True)
    t.expect(len(found) == len(result), f"{key.name} has something twice: {sorted(result)}")
    busy = _busy_names(t, key)
    for name in busy:
        saw_field(t, key, name, found.pop(name, MISSING))

    def fits(value: Value | None) -> bool:
        fields = _fields(value)
        return fields.keys() - busy == found.keys() and all(x in (True, fields[name]) for name, x in found.items())

    t.saw(key, found, fits)


def _amounts_in(t: ActionRun, key: Key, total: int) -> list[int]:
    """Return the amounts that have this sum. Each is another power of two, with any sign."""
    found: list[int] = []
    for amount in sorted(key.known, key=abs):
        if (total - sum(found)) & abs(amount):
            found.append(amount)
    t.expect(sum(found) == total, f"{key.name} is {total}, which is no sum of some of {key.known}")
    return found


@ACTIONS.on(*COLLECTIONS, weight=6)
async def read(t: ActionRun) -> None:
    """Read a whole key."""
    handle, space = _handle(t), t.family.space
    if t.flip(0.3):
        snapshot = await handle.snapshot()
        found = snapshot.value if snapshot else MISSING
    elif space == "counters":
        found = await handle.value(MISSING)
    else:
        found = await getattr(handle, {"sets": "members", "maps": "items", "siblings": "values"}[space])()
    if found is MISSING and not t.copied:
        t.saw(t.key, MISSING)
    else:
        _saw_all(t, t.key, () if found is MISSING else found)


@ACTIONS.on(*COLLECTIONS, weight=1.5)
async def ttl(t: ActionRun) -> None:
    """Read a time to live. A restore leaves out keys without fields."""
    if (left_s := await _handle(t).ttl()) is not None or not t.copied:
        t.saw_ttl(t.key, left_s)


@ACTIONS.on(*COLLECTIONS, weight=0.5)
async def _exists(t: ActionRun) -> None:
    t.saw_existence(t.key, await _handle(t).exists())


@ACTIONS.on(*COLLECTIONS, weight=0.7)
async def delete(t: ActionRun) -> None:
    """Delete the whole key."""
    with t.writing(t.may(t.key, "is deleted", lambda old: None)):
        await _handle(t).delete()


@ACTIONS.on(*COLLECTIONS)
async def _expire(t: ActionRun) -> None:
    given, life = t.ttl()
    t.key.note_life(life)
    with t.writing(step := t.may(t.key, f"lives for {life.ttl_s}", lambda old: old and old._replace(life=life))):
        existed = await _handle(t).expire(given)
    t.found(step, existed, lambda old: existed == (old is not None))


@ACTIONS.on("counters", weight=10)
async def count(t: ActionRun) -> None:
    """Add to a counter."""
    given, life = t.ttl()
    handle, size = _handle(t, given), 1 << len(t.key.known) if t.flip(0.95) else AMOUNT_MAX
    if size > AMOUNT_MAX or size in map(abs, t.key.known) or t.flip(0.03):
        await handle.add(0)
        return
    t.key.known.append(amount := t.draw.choice((size, -size)))
    with t.writing(_put(t, amount, True, life)):
        await (handle.add if t.flip() else handle.increment)(amount)


@ACTIONS.on("counters")
async def _counter_values(t: ActionRun) -> None:
    found = await t.client.counter_values(key.name for key in t.keys * 2)
    for key in t.keys:
        _saw_all(t, key, found[key.name])


@ACTIONS.on(*NAMED, weight=8)
async def add(t: ActionRun) -> None:
    """Add members to a set, or names to a map."""
    await _add(t, _names(t))


async def _add(t: ActionRun, chosen: list[str]) -> None:
    (given, life), is_set = t.ttl(), t.family.space == "sets"
    handle, names = _handle(t, given), {t.either(name): name for name in chosen}
    items = {each: is_set or t.content() for each in names}
    ttl = t.draw.choice((None, None, "1d"))  # The workload `members` lets such times pass.
    with t.writing({each: _put(t, name, items[each], life) for each, name in names.items()}):
        if is_set:
            await handle.add(*items, *items, ttl=ttl)
        elif len(items) == 1:
            await handle.set(*items.popitem(), ttl=ttl)
        else:
            await handle.set_many(items, ttl=ttl)


@ACTIONS.on(*NAMED, weight=4)
async def _remove(t: ActionRun) -> None:
    def removal(name: str) -> Step:
        return t.may(t.key, f"[{name!r}] is removed", lambda old: old and _without(old, [name]), (name,))

    with t.writing(steps := {t.either(name): removal(name) for name in _names(t)}):
        await _handle(t).remove(*steps)


@ACTIONS.on(*NAMED, weight=2)
async def _contains(t: ActionRun) -> None:
    name = t.draw.choice(_NAMES)
    saw_field(t, t.key, name, await _handle(t).contains(t.either(name)) or MISSING)


@ACTIONS.on(*NAMED, weight=2)
async def _size(t: ActionRun) -> None:
    size = await _handle(t).size()
    busy = _busy_names(t, t.key)
    t.saw(t.key, size, lambda value: 0 <= size - len(_fields(value).keys() - busy) <= len(busy))


@ACTIONS.on(*NAMED)
async def _scan(t: ActionRun) -> None:
    if t.flip():
        await _add(t, _names(t, 3))  # Few keys have enough names for a second page.
    handle, limit = _handle(t), t.draw.choice((1, 1, 2, 1000))
    cursor, found, began_us = None, dict[str, object](), t.now_us
    while True:
        items, cursor = await handle.scan(limit, cursor)
        t.expect(found.keys().isdisjoint(items), f"two pages of {t.key.name} have the same name")
        found |= items if isinstance(items, dict) else dict.fromkeys(items, True)
        if cursor is None:
            break
    for name in sorted({*_NAMES, *found}):
        # Spans that touch overlap, so the scan has to begin after the end of the turn's own adds.
        saw_field(t, t.key, name, found.get(name, MISSING)).span = Span(began_us + 1, t.now_us)


@ACTIONS.on("maps", weight=3)
async def _get(t: ActionRun) -> None:
    handle, names = _handle(t), _names(t)
    found = {names[0]: await handle.get(names[0], MISSING)} if len(names) == 1 else await handle.get_many(names)
    for name in names:
        saw_field(t, t.key, name, found.get(name, MISSING))


@ACTIONS.on("maps")
async def _list_names(t: ActionRun) -> None:
    _saw_all(t, t.key, names := await _handle(t).names())
    t.expect(names == sorted(names), f"{names} are not sorted")


@ACTIONS.on("siblings", weight=3)
async def _read_context(t: ActionRun) -> None:
    found = await _handle(t).read(skip_unreadable=t.flip())
    _saw_all(t, t.key, found.values)
    times = [each.time_us for each in found.values.siblings]
    t.expect(times == sorted(times), "the oldest sibling is not the first")
    t.key.known.append(found)


@ACTIONS.on("siblings", weight=6)
async def write_sibling(t: ActionRun) -> None:
    """Write a sibling, perhaps with the context of any program's earlier read."""
    (given, life), (replaced, context) = t.ttl(), t.draw.choice([((), None), *t.key.known[-2:]])
    content = b"<%d>" % next(t.records.numbers)
    with t.writing(_put(t, content, True, life, replaced)):
        await _handle(t, given).write(content, context)


class _Merger:
    """A serializer that shows what a call reads and writes. Each value is a list of siblings, and gets a new name."""

    def __init__(self, t: ActionRun) -> None:
        self._t = t
        self.read: list[bytes] = []
        self.steps: dict[None, Step] = {}

    def loads(self, data: bytes) -> list[bytes]:
        self.read.append(data)
        return [data]

    def dumps(self, value: list[bytes]) -> bytes:
        t, content = self._t, b"<%d>" % next(self._t.records.numbers)
        _saw_all(t, t.key, value)
        self.steps[None] = _put(t, content, True, t.default_life, value)
        return content


@ACTIONS.on("siblings", weight=4)
async def _merge(t: ActionRun) -> None:
    async def join(values: list[list[bytes]]) -> list[bytes]:
        await asyncio.sleep(t.draw.uniform(0, 0.02))
        return [each for value in values for each in value]

    merger = _Merger(t)
    handle = t.client.namespace(serializer=merger).siblings(t.key.name, merge=join)
    with t.writing(merger.steps):
        if t.flip(0.4):
            found, must_write = await handle.update(lambda value: value or []), True
        elif t.flip():
            found = await handle.resolve(t.draw.choice((None, join)), skip_unreadable=(skips := t.flip())) or []
            must_write = len(found) > (not skips)
        else:
            found, must_write = await handle.value([]), False
    t.expect(found == merger.read and must_write == bool(merger.steps), f"{merger.read} are not merged: {found}")
    if not must_write:
        _saw_all(t, t.key, found)
