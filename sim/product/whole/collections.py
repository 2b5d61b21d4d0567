"""Actions on counters, sets, maps and siblings. In the model, each amount, member, name or sibling is a field."""

from collections.abc import Collection, Mapping
from types import SimpleNamespace
from typing import Any, Final

from quorumcache.client.collections.counter import AMOUNT_MAX
from quorumcache.client.watch import Gap
from quorumcache.core.client.outcome import Found
from quorumcache.core.types import FIELD_TYPES
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.ops import rewrite
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import FOR_EVER, Life, Span, Step, Value
from sim.product.whole.records import COLLECTIONS, NAMED, Key
from sim.product.world.blocking import is_in_thread, sleep

ACTIONS: Final = Actions()
_NAMES: Final = ("x", "xy", "", "\udcff", "n1", "n2", "n3", "n4")
#: A writer that shares keys with the others until it is revoked. The model tells its fields by their names.
PARTNER: Final = "partner"
HANDLES: Final = {"counters": "counter", "sets": "set_", "maps": "map_", "siblings": "siblings"}


def _handle(run: ActionRun, ttl: object = None) -> Any:
    client = run.client if run.flip(0.8) else run.client.within("default")
    return getattr(client, HANDLES[run.family.space])(run.either(run.key.name), ttl=ttl)


def some_names(run: ActionRun, count: int | None = None) -> list[str]:
    """Return names of fields."""
    names = run.draw.sample(_NAMES, count or run.draw.choice((0, 1, 1, 1, 1, 2, 2, 3)))
    return [PARTNER + name for name in names] if run.program.writer == PARTNER else names


def _fields(value: Value | None) -> dict[Any, Any]:
    return dict(value.content) if value else {}


def _without(value: Value, names: Collection[Any], *more: tuple[Any, Any]) -> Value:
    return value._replace(content=tuple(sorted([*(each for each in value.content if each[0] not in names), *more])))


def put_field(
    run: ActionRun, name: Any, content: Any, life: Life, replaced: Collection[Any] = (), *, may_create: bool = True
) -> Step:
    """Note the write of a field. It may create the key first, and is repeated if the key ends meanwhile (§6)."""
    key = run.key
    names = (name, *replaced)

    def effect(old: Value | None) -> Value | None:
        if old is None and not may_create:
            return None
        return _without(old or Value((), life), names, (name, content))

    def again(old: Value | None) -> Value | None:
        may_end = any(each.step.span.overlaps(step.span) for each in key.writes if not each.names) or any(
            each.earliest_us <= step.span.end_us and step.span.start_us <= each.latest_us for each in key.lives
        )
        return effect(old) if step.effects and may_end else old

    step = run.may(
        key, f"[{name!r}] = {content!r:.40} for {life.ttl_s} {[*replaced] or ''}", effect, names, is_news=may_create
    )
    key.note_life(life)
    if run.program.writer == PARTNER:
        key.of_partner.add(name)
    if may_create:
        run.beside(key, step, lambda old: old or Value((), life))
        run.beside(key, step, again)
    return step


def revoke_partner(run: ActionRun, key: Key) -> Step:
    """Note that `key` loses the fields of `PARTNER`, and nothing else."""
    names = tuple(sorted(key.of_partner))
    return run.may(key, "loses the partner's fields", lambda old: old and _without(old, key.of_partner), names)


def _busy_names(run: ActionRun, key: Key) -> list[Any]:
    """Return the fields that may have changed during the action. A read sees each of them at a moment of its own."""
    span = run.copied or run.so_far
    return sorted({name for each in key.writes if each.step.span.overlaps(span) for name in each.names})


def saw_field(run: ActionRun, key: Key, name: Any, content: object) -> Step:
    """Note the read of a field. `content` is MISSING, or True if the read only says that the field exists."""
    if content is True:
        return run.saw(key, {name: True}, lambda value: name in _fields(value))
    return run.saw(key, {name: content}, lambda value: bool(_fields(value).get(name, MISSING) == content))


def saw_all(run: ActionRun, key: Key, result: Any) -> None:
    """Note the read of a whole key: a sum, a dict, or names."""
    if isinstance(result, int):
        result = _amounts_in(run, key, result)
    found = dict(result) if isinstance(result, Mapping) else dict.fromkeys(sorted(result), True)
    run.expect(len(found) == len(result), f"{key.name} has something twice: {sorted(result)}")
    busy = _busy_names(run, key)
    for name in busy:
        saw_field(run, key, name, found.pop(name, MISSING))

    def fits(value: Value | None) -> bool:
        fields = _fields(value)
        return fields.keys() - busy == found.keys() and all(x in (True, fields[name]) for name, x in found.items())

    run.saw(key, found, fits)


def _amounts_in(run: ActionRun, key: Key, total: int) -> list[int]:
    """Return the amounts that have this sum. Each is another power of two, with any sign."""
    found: list[int] = []
    for amount in sorted(key.known, key=abs):
        if (total - sum(found)) & abs(amount):
            found.append(amount)
    run.expect(sum(found) == total, f"{key.name} is {total}, which is no sum of some of {key.known}")
    return found


@ACTIONS.on(*COLLECTIONS, weight=6)
async def read(run: ActionRun) -> None:
    """Read a whole key."""
    handle = _handle(run)
    space = run.family.space
    if run.flip(0.3):
        snapshot = await handle.snapshot()
        found = snapshot.value if snapshot else MISSING
    elif space == "counters":
        found = await handle.value(MISSING)
    else:
        found = await getattr(handle, {"sets": "members", "maps": "items", "siblings": "values"}[space])()
    if found is MISSING and not run.copied:
        run.saw(run.key, MISSING)
    else:
        saw_all(run, run.key, () if found is MISSING else found)


@ACTIONS.on(*COLLECTIONS, weight=1.5)
async def ttl(run: ActionRun) -> None:
    """Read a time to live. A restore leaves out keys without fields."""
    if (left_s := await _handle(run).ttl()) is not None or not run.copied:
        run.saw_ttl(run.key, left_s)


@ACTIONS.on(*COLLECTIONS, weight=0.5)
async def _exists(run: ActionRun) -> None:
    run.saw_existence(run.key, await _handle(run).exists())


@ACTIONS.on(*COLLECTIONS, weight=0.2)
async def _watch(run: ActionRun) -> None:
    """Check that a handle's watch is that of its own key. watches.py checks what such a watch reports."""
    async with run.client.watch(key=run.key.name) as first:
        token = first.token
    # The token fits only a watch of the same key and namespace.
    async with _handle(run).watch(resume=token, values=True, interval=0.03, expired=True) as watch:
        event = await watch.next(0)
    run.expect(event is None or isinstance(event, Gap), f"a resumed watch of expiries begins with {event}")


@ACTIONS.on(*COLLECTIONS, weight=0.7)
async def delete(run: ActionRun) -> None:
    """Delete the whole key."""
    with run.writing(run.may(run.key, "is deleted", lambda old: None)):
        await _handle(run).delete()


@ACTIONS.on(*COLLECTIONS)
async def _expire(run: ActionRun) -> None:
    given, life = run.ttl()
    life = FOR_EVER if given is None else life  # The client's default does not apply.
    run.key.note_life(life)
    with run.writing(step := run.may(run.key, f"lives for {life.ttl_s}", lambda old: old and old._replace(life=life))):
        existed = await _handle(run).expire(given)
    run.found(step, existed, lambda old: existed == (old is not None))


@ACTIONS.on("counters", weight=10)
async def count(run: ActionRun) -> None:
    """Add to a counter."""
    given, life = run.ttl()
    handle = _handle(run, given)
    size = 1 << len(run.key.known) if run.flip(0.95) else AMOUNT_MAX
    if size > AMOUNT_MAX or size in map(abs, run.key.known) or run.flip(0.03):
        await handle.add(0)
        return
    run.key.known.append(amount := run.draw.choice((size, -size)))
    with run.writing(put_field(run, amount, True, life)):
        await (handle.add if run.flip() else handle.increment)(amount)


@ACTIONS.on("counters", place="task")
async def _delete_if_unchanged(run: ActionRun) -> None:
    """Delete a counter as `keep-data` does. An add that its read has not seen stays."""
    operations = operations_of(run.client)
    found = await operations.read(slot := operations.base_slot(run.key.name))
    if not isinstance(found, Found):
        return
    amounts = set(_amounts_in(run, run.key, FIELD_TYPES["counter"].value_of(found.fields or [])))
    entries = [SimpleNamespace(header=raw) for raw, _ in [(found.header, b""), *(found.fields or ())]]
    seen: Any = SimpleNamespace(slot=slot, entries=entries)
    with run.writing(step := run.may(run.key, f"is deleted if it has {amounts}", lambda old: None)):
        is_deleted = await rewrite.delete_if_unchanged(operations, seen)
    if is_deleted:
        run.found(step, True, lambda old: _fields(old).keys() <= amounts)
    else:
        step.effects = {}


@ACTIONS.on("counters")
async def _counter_values(run: ActionRun) -> None:
    found = await run.client.counter_values(key.name for key in run.keys * 2)
    for key in run.keys:
        saw_all(run, key, found[key.name])


@ACTIONS.on(*NAMED, weight=8)
async def add(run: ActionRun) -> None:
    """Add members to a set, or names to a map."""
    await _add(run, some_names(run))


async def _add(run: ActionRun, chosen: list[str]) -> None:
    (given, life), is_set = run.ttl(), run.family.space == "sets"
    handle = _handle(run, given)
    names = {run.either(name): name for name in chosen}
    items = {each: is_set or run.content() for each in names}
    ttl = run.draw.choice((None, None, "1d"))  # The workload `members` lets such times pass.
    with run.writing({each: put_field(run, name, items[each], life) for each, name in names.items()}):
        if is_set:
            await handle.add(*items, *items, ttl=ttl)
        elif len(items) == 1:
            await handle.set(*items.popitem(), ttl=ttl)
        else:
            await handle.set_many(items, ttl=ttl)


def removal(run: ActionRun, name: str) -> Step:
    """Note the removal of a field."""
    return run.may(run.key, f"[{name!r}] is removed", lambda old: old and _without(old, [name]), (name,))


@ACTIONS.on(*NAMED, weight=4)
async def _remove(run: ActionRun) -> None:
    with run.writing(steps := {run.either(name): removal(run, name) for name in some_names(run)}):
        await _handle(run).remove(*steps)


@ACTIONS.on(*NAMED, weight=2)
async def _contains(run: ActionRun) -> None:
    name = run.draw.choice(_NAMES)
    saw_field(run, run.key, name, await _handle(run).contains(run.either(name)) or MISSING)


@ACTIONS.on(*NAMED, weight=2)
async def _size(run: ActionRun) -> None:
    size = await _handle(run).size()
    busy = _busy_names(run, run.key)
    run.saw(run.key, size, lambda value: 0 <= size - len(_fields(value).keys() - busy) <= len(busy))


@ACTIONS.on(*NAMED)
async def _scan(run: ActionRun) -> None:
    if run.flip():
        await _add(run, some_names(run, 3))  # Few keys have enough names for a second page.
    handle = _handle(run)
    limit = run.draw.choice((1, 1, 2, 1000))
    cursor = None
    found = dict[str, object]()
    began_us = run.now_us
    while True:
        items, cursor = await handle.scan(limit, cursor)
        run.expect(found.keys().isdisjoint(items), f"two pages of {run.key.name} have the same name")
        found |= items if isinstance(items, dict) else dict.fromkeys(items, True)
        if cursor is None:
            break
    for name in sorted({*_NAMES, *found}):
        # Spans that touch overlap, so the scan has to begin after the end of the action's own adds.
        saw_field(run, run.key, name, found.get(name, MISSING)).span = Span(began_us + 1, run.now_us)


@ACTIONS.on("maps", weight=3)
async def _get(run: ActionRun) -> None:
    handle = _handle(run)
    names = some_names(run)
    found = {names[0]: await handle.get(names[0], MISSING)} if len(names) == 1 else await handle.get_many(names)
    for name in names:
        saw_field(run, run.key, name, found.get(name, MISSING))


@ACTIONS.on("maps")
async def _list_names(run: ActionRun) -> None:
    handle = _handle(run)
    saw_all(run, run.key, names := await (handle.keys if is_in_thread() and run.flip() else handle.names)())
    run.expect(names == sorted(names), f"{names} are not sorted")


@ACTIONS.on("siblings", weight=3)
async def _read_context(run: ActionRun) -> None:
    found = await _handle(run).read(skip_unreadable=run.flip())
    saw_all(run, run.key, found.values)
    times = [each.time_us for each in found.values.siblings]
    run.expect(times == sorted(times), "the oldest sibling is not the first")
    run.key.known.append(found)


@ACTIONS.on("siblings", weight=6)
async def write_sibling(run: ActionRun) -> None:
    """Write a sibling, perhaps with the context of any program's earlier read."""
    (given, life), (replaced, context) = run.ttl(), run.draw.choice([((), None), *run.key.known[-2:]])
    content = b"<%d>" % next(run.records.numbers)
    with run.writing(put_field(run, content, True, life, replaced)):
        await _handle(run, given).write(content, context)


class _Merger:
    """A serializer that shows what a call reads and writes. Each value is a list of siblings, and gets a new name."""

    def __init__(self, run: ActionRun) -> None:
        self._run = run
        self.read: list[bytes] = []
        self.written: list[bytes] = []
        self.steps: dict[None, Step] = {}

    def loads(self, data: bytes) -> list[bytes]:
        self.read.append(data)
        return [data]

    def dumps(self, value: list[bytes]) -> bytes:
        run = self._run
        content = b"<%d>" % next(self._run.records.numbers)
        saw_all(run, run.key, value)
        self.steps[None] = put_field(run, content, True, run.default_life, value, may_create=not value)
        run.expect(value == self.read, f"{self.read} are not merged: {value}")
        self.written = value
        self.read = []  # An update reads again if its key has ended.
        return content


@ACTIONS.on("siblings", weight=4)
async def _merge(run: ActionRun) -> None:
    async def join(values: list[list[bytes]]) -> list[bytes]:
        await sleep(run.draw.uniform(0, 0.02))
        return [each for value in values for each in value]

    merger = _Merger(run)
    handle = run.client.namespace(serializer=merger).siblings(run.key.name, merge=join)
    with run.writing(merger.steps):
        if run.flip(0.4):
            found, must_write = await handle.update(lambda value: value or []), True
        elif run.flip():
            found = await handle.resolve(run.draw.choice((None, join)), skip_unreadable=(skips := run.flip())) or []
            must_write = len(found) > (not skips)
        else:
            found, must_write = await handle.value([]), False
    read = merger.written if merger.steps else merger.read
    run.expect(found == read and must_write == bool(merger.steps), f"{read} are not merged: {found}")
    if not must_write:
        saw_all(run, run.key, found)
