"""Actions that need an exact namespace: compare-and-set and transactions."""

import re
from contextlib import suppress
from typing import Final

from quorumcache.client import ABSENT, Transaction
from quorumcache.errors import InvalidValue
from sim.product.whole.action_run import MISSING, ActionRun, Actions, has
from sim.product.whole.model import Condition, Effect, Life, Step, Value
from sim.product.whole.records import Key, Write
from sim.product.world.blocking import sleep

ACTIONS: Final = Actions()
_AMOUNTS: Final = (1, 1, 7, -3, 0, 1 << 64)


class _ChangedMind(Exception):
    """A user's function fails."""


def _data(value: Value | None) -> bytes:
    return (value and value.content) or b""


def number_in(value: Value | None) -> int | None:
    """Return the integer that a key has, or None."""
    if value is None:
        return 0
    return int(value.content) if re.fullmatch(rb"-?\d+", _data(value)) else None


def adding(by: int, life: Life) -> Effect:
    """Return the effect of `incr`. Only a new key gets `life`."""
    return lambda old: old if (n := number_in(old)) is None else Value(b"%d" % (n + by), old.life if old else life)


@ACTIONS.on("exact", weight=4)
async def cas(run: ActionRun) -> None:
    """Replace or delete a value that the key has had lately."""
    key, content, (ttl, life) = run.key, run.content(), run.ttl()
    expected = run.draw.choice([MISSING, *(each for each in key.known[-2:] if each is not None)])
    fits = has(expected)
    new, made = (ABSENT, None) if run.flip(0.2) else (content, Value(content, life))
    text = f"from {expected!r:.40} to {new!r:.40} for {life.ttl_s}"
    with run.writing(step := run.may(key, text, lambda old: made if fits(old) else old)):
        if expected is MISSING and made is not None and run.flip(0.7):
            token = await run.client.add(key.name, content, ttl=ttl)
        else:
            token = await run.client.cas(key.name, ABSENT if expected is MISSING else expected, new, ttl=ttl)
    run.found(step, token, lambda old: fits(old) == (token is not None))
    if token is not None:
        run.expect(
            all(x < token for span, x in key.tokens if span.end_us < run.span.start_us), "the token does not rise"
        )
        step.overwrites = True
        key.tokens.append((step.span, token))
        key.known.append(content)


@ACTIONS.on("exact", weight=4)
async def incr(run: ActionRun) -> None:
    """Add to a number."""
    by, (ttl, life) = run.draw.choice(_AMOUNTS), run.ttl()
    run.key = run.draw.choice((run.key, run.family.keys[-1]))  # Few calls put text into that key.
    try:
        with run.writing(step := run.may(run.key, f"+ {by} for {life.ttl_s}", adding(by, life))):
            total = await run.client.incr(run.key.name, by, ttl=ttl)
    except InvalidValue:
        run.saw(run.key, "no integer", lambda value: number_in(value) is None)
    else:
        run.found(step, total, lambda old: number_in(old) == total - by)
        run.key.known.append(b"%d" % total)


@ACTIONS.on("exact", weight=1.5)
async def append(run: ActionRun) -> None:
    """Append bytes."""
    data = run.content() + b"." if run.flip(0.9) else b""

    def effect(old: Value | None) -> Value:
        return Value(_data(old) + data, old.life if old else run.default_life)

    with run.writing(step := run.may(run.key, f"+ {data!r:.40}", effect)):
        length = await run.client.append(run.key.name, data)
    run.found(step, length, lambda old: len(_data(old) + data) == length)


@ACTIONS.on("exact", weight=2)
async def _update(run: ActionRun) -> None:
    content, (ttl, life), fails = run.content(), run.ttl(), run.flip(0.1)
    keeps_life = ttl is None and run.program.ttl_s is None

    def function(old: bytes | None) -> bytes:
        if fails:
            raise _ChangedMind
        return content + b"/" + (b"none" if old is None else old[:8])

    async def slowly(old: bytes | None) -> bytes:
        await sleep(run.draw.uniform(0, 0.02))
        return function(old)

    def effect(old: Value | None) -> Value | None:
        return old if fails else Value(function(old and old.content), old.life if old and keeps_life else life)

    with suppress(_ChangedMind):
        with run.writing(step := run.may(run.key, f"with {content!r:.40} for {ttl}", effect)):
            new: object = await run.client.update(run.key.name, slowly if run.flip() else function, ttl=ttl)
        run.found(step, new, lambda old: not fails and function(old and old.content) == new)


class _Attempt:
    """One run of a transaction's function. It adds each call to the one `step` of the transaction."""

    def __init__(self, run: ActionRun, step: Step, transaction: Transaction) -> None:
        self._run = run
        self._step = step
        self._transaction = transaction
        self._effects: dict[str, Effect] = {}
        step.conditions = {}
        step.effects = {}
        step.overwrites = True

    async def run(self) -> None:
        run = self._run
        calls = (self._get, self._get_many, self._set, self._set, self._set, self._delete, self._incr, self._ttl)
        for call in run.draw.choices(calls, k=run.draw.randint(1, 5)):
            await call(run.draw.choice(run.family.keys))
        if run.flip(0.3) or run.until:
            await run.work(run.draw.uniform(0, 0.1))
        if run.flip(0.05):
            raise _ChangedMind
        self._step.effects = self._effects
        for key in run.family.keys:
            if key.name in self._effects:
                key.writes.append(Write(self._step))

    async def _get(self, key: Key) -> None:
        found = await self._transaction.get(key.name, MISSING)
        self._saw(key, found, has(found))

    async def _get_many(self, _key: Key) -> None:
        found = await self._transaction.get_many(key.name for key in self._run.keys)
        for key in self._run.keys:
            self._saw(key, content := found.get(key.name, MISSING), has(content))

    async def _set(self, key: Key) -> None:
        content, (ttl, life) = self._run.content(), self._run.ttl()
        self._transaction.set(key.name, content, ttl, keep_ttl=(keeps := self._run.flip(0.3)))
        text = f"= {content!r:.40} for {life.ttl_s}, or as before: {keeps}"
        self._wrote(key, text, lambda old: Value(content, old.life if old and keeps else life))

    async def _incr(self, key: Key) -> None:
        by, (ttl, life) = self._run.draw.choice(_AMOUNTS), self._run.ttl()
        try:
            total = await self._transaction.incr(key.name, by, ttl=ttl)
        except InvalidValue:
            self._saw(key, "no integer", lambda old: number_in(old) is None)
        else:
            self._saw(key, total - by, lambda old: number_in(old) == total - by)
            self._wrote(key, f"+ {by} for {life.ttl_s}", adding(by, life))

    async def _ttl(self, key: Key) -> None:
        left_s = await self._transaction.ttl(key.name)
        self._saw(key, left_s, self._run.has_left(left_s))

    async def _delete(self, key: Key) -> None:
        self._transaction.delete(key.name)
        self._step.overwrites = False  # A loader does not notice if the key is missing (docs/reference/loaders.md).
        self._wrote(key, "is deleted", lambda old: None)

    def _saw(self, key: Key, result: object, condition: Condition) -> None:
        self._run.tell(f"{key.name} gives {result!r:.40}")
        earlier: Condition = self._step.conditions.get(key.name, lambda old: True)
        own: Effect = self._effects.get(key.name, lambda old: old)
        self._step.conditions[key.name] = lambda old: earlier(old) and condition(own(old))

    def _wrote(self, key: Key, text: str, effect: Effect) -> None:
        self._run.tell(f"{key.name} {text}")
        own: Effect = self._effects.get(key.name, lambda old: old)
        self._effects[key.name] = lambda old: effect(own(old))


@ACTIONS.on("exact", weight=7)
async def transact(run: ActionRun) -> None:
    """Run a transaction, as a function or as a block."""
    attempts: list[Transaction] = []

    async def attempt(transaction: Transaction) -> Transaction:
        attempts.append(transaction)
        await _Attempt(run, step, transaction).run()
        return transaction

    step = run.may(run.key, "and others", lambda old: old)
    with suppress(_ChangedMind), run.any_ending() as end, run.writing(step):
        if run.flip():
            last: Transaction = await run.client.transact(attempt, wait=run.draw.choice((0, 1)))
            run.expect(last is attempts[-1], "the result is not that of the last attempt")
        else:
            async with run.client.transaction() as transaction:
                await attempt(transaction)
                effects, step.effects = step.effects, {}
                end()
                step.effects = effects
