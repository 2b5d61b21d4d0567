"""Actions of the backends for Django and Flask, and of their middlewares. They use the program's own client."""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from django.core.cache.backends.base import DEFAULT_TIMEOUT
from flask import Flask

from quorumcache.errors import LockLost
from quorumcache.frameworks import django, flask
from quorumcache.frameworks.entries import Entries
from sim.product.whole import exact, listings, locks
from sim.product.whole.action_run import MISSING, ActionRun, Actions, has
from sim.product.whole.as_async import AsAsync
from sim.product.whole.loaders import is_only_loader
from sim.product.whole.model import FOR_EVER, Condition, Life, Span, Value
from sim.product.whole.records import KEY_START, VALUES, Key
from sim.product.whole.scopes import Request
from sim.product.whole.values import put
from sim.product.world.blocking import finish, is_in_thread

ACTIONS: Final = Actions()
_DEFAULT_S: Final = 3000


class _Data(bytes):
    """A stored value, to which `incr` can add if it is a number."""

    def __add__(self, by: Any) -> Any:
        if (number := exact.number_in(Value(bytes(self)))) is None:
            raise ArithmeticError
        return number + by


_SERIALIZER: Final = SimpleNamespace(loads=_Data, dumps=lambda x: b"%d" % x if isinstance(x, int) else bytes(x))


def _backend(run: ActionRun, kind: Any) -> Any:
    """Return a new backend, as Django makes one for each request. Its keys are the family's."""
    program = run.program
    space = run.family.space
    if kind is flask.QuorumCache:
        backend = kind(default_timeout=_DEFAULT_S, key_prefix=run.family.prefix, serializer=_SERIALIZER)
    else:
        backend = kind(
            None, {"OPTIONS": {"serializer": _SERIALIZER}, "TIMEOUT": _DEFAULT_S, "KEY_FUNCTION": lambda key, *_: key}
        )
        backend.validate_key = bool
        run.records.stage.patches.set(django, "DJANGO_PREFIX", KEY_START)
    backend._opened = program.kept(("entries", space), lambda: Entries(program.blocking_within(space), "locks"))
    return backend


class _Cache:
    """Either backend in a thread, or Django's async methods in a task."""

    def __init__(self, run: ActionRun) -> None:
        self._run = run
        self.is_flask = is_in_thread() and run.flip(0.4)
        self.backend = _backend(run, flask.QuorumCache if self.is_flask else django.QuorumCache)
        self.key = self.name(run.key)

    def __getattr__(self, name: str) -> Any:
        return getattr(AsAsync(self.backend), name) if is_in_thread() else getattr(self.backend, f"a{name}")

    def name(self, key: Key) -> str:
        return key.name.removeprefix(self._run.family.prefix if self.is_flask else KEY_START)

    def timeout(self) -> tuple[Any, Life]:
        given, life = self._run.ttl()
        if given is None:
            return None if self.is_flask else DEFAULT_TIMEOUT, Life(self._run.span, _DEFAULT_S)
        return (0 if self.is_flask else None) if given == math.inf else life.ttl_s, life


def _is_empty(value: Value | None) -> bool:
    """A loader's None is no value for a backend."""
    return value is None or value.content is None


def _shows(found: object) -> Condition:
    return _is_empty if found is None else has(found)


@ACTIONS.on(*VALUES, weight=2, place="site")
async def _read(run: ActionRun) -> None:
    cache = _Cache(run)
    if run.flip(0.2):
        run.saw_existence(run.key, await (cache.has if cache.is_flask else cache.has_key)(cache.key))
    elif run.flip():
        run.saw(run.key, found := await cache.get(cache.key), _shows(found))
    else:
        names = [cache.name(key) for key in run.keys]
        many = await cache.get_many(*names) if cache.is_flask else map((await cache.get_many(names)).get, names)
        for key, found in zip(run.keys, many, strict=True):
            run.saw(key, found, _shows(found))


@ACTIONS.on(*VALUES, weight=2, place="site")
async def _write(run: ActionRun) -> None:
    cache = _Cache(run)
    kind = run.draw.choice(("set", "set", "set", "set_many", "delete_many", "expired"))
    (timeout, life), keys = cache.timeout(), run.keys if kind.endswith("many") else [run.key]
    items = {cache.name(key): run.content() if kind.startswith("set") else MISSING for key in keys}
    with run.writing({key.name.encode(): put(run, key, items[cache.name(key)], life) for key in keys}):
        if kind == "set_many" and not is_in_thread() and run.flip():
            async with cache.backend.scope(defer_writes=True):
                await cache.set_many(items, timeout)
                await cache.barrier()
        elif kind == "set_many":
            await cache.set_many(items, timeout)
        elif kind == "delete_many":
            await (cache.delete_many(*items) if cache.is_flask else cache.delete_many(items))
        else:
            await (cache.set(cache.key, items[cache.key], timeout) if kind == "set" else cache.set(cache.key, b"", -1))


@ACTIONS.on(*VALUES, weight=2, place="site")
async def _add(run: ActionRun) -> None:
    cache = _Cache(run)
    content = b"%d000" % next(run.records.numbers) if run.flip() else run.content()
    timeout, life = cache.timeout()
    step = run.may(run.key, f"adds {content!r:.40}", lambda old: Value(content, life) if _is_empty(old) else old)
    with run.writing(step):
        is_added = await cache.add(cache.key, content, timeout)
    if not is_added and run.family.space == "exact":  # There, a loader's None may be a value for `add`.
        step.effects = {}
        run.found(step, is_added, lambda old: old is not None)
    else:
        run.found(step, is_added, lambda old: _is_empty(old) == is_added)


@ACTIONS.on(*VALUES, weight=3, place="site")
async def _incr(run: ActionRun) -> None:
    run.key = run.key if run.flip(0.2) else run.family.keys[-1]
    cache = _Cache(run)
    by = run.draw.choice((1, 7, -3))
    with run.part() as own:
        adding = exact.adding(by, Life(own.span, _DEFAULT_S))

        def effect(old: Value | None) -> Value | None:
            return adding(old) if not _is_empty(old) else adding(None) if cache.is_flask else old

        method = (("inc", "dec") if cache.is_flask else ("incr", "decr"))[by < 0]
        try:
            with own.writing(step := own.may(run.key, f"+ {by}", effect)):
                total = await getattr(cache, method)(cache.key, abs(by))
        except ArithmeticError:
            step.effects = {}
            own.saw(run.key, "no integer", lambda old: exact.number_in(old) is None)
        except ValueError as error:
            if "not found" not in str(error):
                raise
            step.effects = {}
            own.saw(run.key, None, _is_empty)
        else:
            own.found(step, total, lambda old: total - by == (0 if _is_empty(old) else exact.number_in(old)))
            return
    timeout, life = cache.timeout()  # Begin a counter, so that the next calls race for it.
    with run.writing(put(run, run.key, content := b"%d000" % next(run.records.numbers), life)):
        await cache.set(cache.key, content, timeout)


@ACTIONS.on(*VALUES, place="site")
async def _touch(run: ActionRun) -> None:
    if not (cache := _Cache(run)).is_flask:
        timeout, life = cache.timeout()
        step = run.may(run.key, f"lives for {life.ttl_s}", lambda old: old and old._replace(life=life))
        with run.writing(step):
            existed = await (cache.expire if is_in_thread() and run.flip() else cache.touch)(cache.key, timeout)
        run.found(step, existed, lambda old: existed == (old is not None))


@ACTIONS.on(*VALUES, weight=2, place="site")
async def _delete(run: ActionRun) -> None:
    """The look at the key and its deletion are one step. A plain `delete` that cannot tell returns False."""
    cache = _Cache(run)
    with run.writing(step := put(run, run.key, MISSING)):
        existed = await cache.delete(cache.key)
    if existed or run.family.space == "exact":
        run.found(step, existed, lambda old: existed == (old is not None))
    elif run.is_calm:
        run.found(step, existed, _is_empty)


@ACTIONS.on(*VALUES, place="site")
async def _get_or_set(run: ActionRun) -> None:
    if (cache := _Cache(run)).is_flask or not is_only_loader(run, "backend"):
        return
    (timeout, life), loaded = cache.timeout(), run.program.kept(("loaded", run.key), list[tuple[object, Span]])

    async def load() -> bytes:
        content = run.content()
        running = Span(run.now_us)
        await run.work(run.draw.uniform(0, 15) * run.records.stage.plan.latency_us / 1e6)
        loaded.append((content, running))
        step = put(run, run.key, content, life if life is FOR_EVER else Life(Span(run.now_us), life.ttl_s))
        step.span.start_us, step.is_leased = running.start_us, True
        if run.family.space != "exact":  # It never replaces the result of a change.
            step.conditions[run.key.name] = _is_empty
        return content

    found = await cache.get_or_set(cache.key, load, timeout)
    if not any(content == found for content, _ in loaded):
        run.saw(run.key, found)


@ACTIONS.on(*VALUES, weight=0.7, place="thread")
async def _as_django_redis(run: ActionRun) -> None:
    cache = _backend(run, django.QuorumCache)
    keys = run.family.keys
    name = run.key.name.removeprefix(KEY_START)
    pattern = run.family.prefix.removeprefix(KEY_START) + "*"
    if run.flip():
        left_s = cache.ttl(name)
        asked = run.so_far
        if left_s:  # It is rounded up.
            run.saw(run.key, left_s, lambda x: x is not None and x.life.may_have_left(left_s, asked, 1))
        else:
            run.saw(run.key, left_s, lambda x: x is None if left_s == 0 else x is not None and x.life.ttl_s == math.inf)
    elif run.flip():
        found = [KEY_START + each for each in cache.keys(pattern)]
        for key in keys:
            run.saw_existence(key, key.name in found).sees_stale = True
    elif run.flip():
        with run.writing(step := run.may(run.key, "persists", lambda old: old and old._replace(life=FOR_EVER))):
            if not cache.persist(name):
                step.effects = {}
    else:
        await listings.deleting(run, keys, partial(AsAsync(cache).delete_pattern, pattern))


async def _incr_version(run: ActionRun) -> None:
    """Move a value to another key. Django takes three steps for that, so no other action may run."""
    cache, (old, new), content = _Cache(run), run.draw.sample(run.family.keys, 2), run.content()
    if not cache.is_flask:
        cache.backend.key_func = lambda _key, _prefix, version: cache.name(old if version == 1 else new)
        with run.writing(put(run, old, content, life := Life(run.span, _DEFAULT_S))):
            await cache.set("moved", content)
        with run.part() as own:
            steps = {old: put(own, old, MISSING), new: put(own, new, content, life)}
            version = await cache.incr_version("moved")  # After an error, either step may have happened.
            with own.writing(steps):
                own.expect(version == 2, f"the next version is {version}")
        with run.part() as own:
            own.saw(new, await cache.get("moved", version=2))


@ACTIONS.on(*VALUES, weight=0.2, place="site")
async def _clear(run: ActionRun) -> None:
    if run.is_calm:
        with run.part() as own:
            await _incr_version(own)
    if (cache := _Cache(run)).is_flask or run.is_calm:
        keys = run.family.keys if cache.is_flask else run.records.keys_of(run.family.space)
        await listings.deleting(run, keys, cache.clear, counts=False)


@ACTIONS.on("locks", weight=0.5, place="thread")
async def _lock(run: ActionRun) -> None:
    cache = _backend(run, django.QuorumCache)
    name = run.family.prefix + "site"
    with suppress(LockLost), run.any_ending() as end, cache.lock(name, timeout=0.25, blocking_timeout=0.3) as lock:
        run.expect(not run.is_calm or (lock.locked() and lock.owned()), "a held lock is not locked or owned")
        if run.flip():
            lock.extend(0.1) if run.flip() else lock.reacquire()
        await locks.work(run, AsAsync(lock._taken()), "site")
        end()


@ACTIONS.on(*VALUES, weight=2, place="thread")
async def _request(run: ActionRun) -> None:
    """Serve a request through the middleware of Django or Flask, or in a backend's own scope."""
    cache = _backend(run, django.QuorumCache)
    request = Request(run, AsAsync(cache))

    async def in_django(body: Callable[[], Any]) -> None:
        middleware = django.DeferringScopeMiddleware if request.defers else django.ScopeMiddleware
        middleware(lambda _: finish(body()))(SimpleNamespace(path="/"))

    async def in_flask(body: Callable[[], Any]) -> None:
        def respond(_environ: object, start_response: Any) -> list[bytes]:
            finish(body())
            start_response("200 OK", [])
            return [b""]

        app = Flask("site")
        app.wsgi_app = respond  # type: ignore[method-assign,assignment]
        app.config["PROPAGATE_EXCEPTIONS"] = True
        flask.scope_requests(app, defer_writes=request.defers)
        list(app.wsgi_app({"PATH_INFO": "/"}, lambda *_: bool))

    async def in_block(body: Callable[[], Awaitable[None]]) -> None:
        with cache.scope(defer_writes=request.defers):
            await body()
            if run.flip():
                cache.barrier()
                request.note_barrier()

    await request.serve(run.draw.choice((in_django, in_flask, in_block)))


@ACTIONS.on("default", "exact", weight=0.5, place="thread")
async def _two_aliases(run: ActionRun) -> None:
    """One scope covers two clients. They keep the order of a key's writes, unless they have different clusters."""
    records = run.records
    name = run.key.name
    life = run.default_life
    is_apart = records.apart is not None and run.flip() and not run.key.writes  # That cluster has no model.
    second = run.program.kept(("alias", is_apart), partial(run.program.new_client, records.apart if is_apart else None))
    other = Entries(second.namespace(run.family.space, serializer="bytes", ttl=run.program.ttl_s), None)
    cache = _backend(run, django.QuorumCache)
    steps = []
    contents = (run.content(), run.content())
    for content in contents[: 1 if is_apart else 2]:
        steps.append(step := put(run, run.key, content, life))
        step.follows = steps[:-1]
    with cache.scope(defer_writes=True):  # After an error, either write may have happened.
        cache._entries.client.set(name, contents[0])
        other.client.set(name, contents[1])
    with run.writing(dict(enumerate(steps))):
        run.tell("the scope has ended")
    run.expect(not is_apart or other.client.get(name) == contents[1], "the other cluster lacks its write")
