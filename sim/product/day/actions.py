"""The calls that programs make on an ordinary day, each with the round trips that it may take."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from quorumcache.client import Client, Lock, Transaction
from sim.product.day.loops import ProgramProcess
from sim.product.day.promises import SKEW_S
from sim.product.day.site import Site

#: The round trips of a read, a plain write, a compare-and-set, a write of a field, and a transaction with two keys.
#: A read that meets a write needs two more, to compare the entries and to pass the later one on.
READ: Final = 3
WRITE: Final = 3
CHANGE: Final = 6
FIELD: Final = 8
COMMIT: Final = 14
#: A read of an exact key, and then its change.
UPDATE: Final = 1 + CHANGE
#: A compare-and-set or a field takes so many places in the window.
_COSTLY: Final = 4
_BULK_KEYS: Final = 1000
_LARGE_VALUE: Final = "v" * (1100 << 10)
_POLL_S: Final = 0.05


class WrongResult(Exception):
    """A call has not done its job."""


@dataclass(frozen=True)
class Use:
    """The arguments of one action. `cache` has its namespace and the time limit `limit_s`."""

    site: Site
    process: ProgramProcess
    cache: Client
    key: str
    work_s: float
    ttl_s: float
    limit_s: float | None

    async def work(self, result: Any = None) -> Any:
        """Take the time of the program's own code, and return `result`."""
        await asyncio.sleep(self.work_s)
        return result

    def lock(self, *, renew: bool) -> Lock:
        """Return a lock on the key."""
        return self.cache.lock(self.key, self.ttl_s, wait=self.limit_s, renew=renew)


Run = Callable[[Use], Coroutine[Any, Any, object]]


@dataclass(frozen=True)
class Action:
    """A call, or a few that belong together."""

    run: Run
    #: One of `plan.ACTIVITIES`.
    activity: str
    #: The kind of its key. Actions of one kind meet on the same keys. With "own", each call has its own key.
    kind: str
    trips: int
    namespace: str = "default"
    #: How often it runs the program's own code, and the time for which it pauses besides.
    runs: int = 0
    pause_s: float = 0
    places: int = 1

    @property
    def name(self) -> str:
        """The name of its function."""
        return self.run.__name__.strip("_")


ACTIONS: Final[list[Action]] = []


def _action(activity: str, kind: str, trips: int, **options: Any) -> Callable[[Run], Action]:
    def add(run: Run) -> Action:
        ACTIONS.append(action := Action(run, activity, kind, trips, **options))
        return action

    return add


def _exact(activity: str, kind: str, trips: int, *, runs: int = 0, keys: int = 1) -> Callable[[Run], Action]:
    return _action(activity, kind, trips, namespace="exact", runs=runs, places=keys * _COSTLY)


def _expect(result: object, expected: object) -> None:
    if result != expected:
        raise WrongResult(f"got {result!r:.60} in place of {expected!r:.60}")


# --- plain keys ---


@_action("plain", "page", READ)
async def _get(use: Use) -> None:
    await use.site.draw.choice((use.cache.get, use.cache.exists, use.cache.ttl))(use.key)


@_action("plain", "page", WRITE)
async def plain_set(use: Use) -> None:
    await use.cache.set(use.key, 1, ttl=use.ttl_s)


@_action("plain", "page", WRITE)
async def _delete(use: Use) -> None:
    await use.cache.delete(use.key)


@_action("plain", "page", 2 * READ)
async def _near_get(use: Use) -> None:
    near = use.cache.near()
    await near.get(use.key)
    await near.get(use.key)


@_action("plain", "own", 2 * WRITE + READ)
async def _touch(use: Use) -> None:
    await use.cache.set(use.key, 1)
    _expect(await use.cache.touch(use.key, use.ttl_s), True)


@_action("plain", "session", 3 * WRITE + 5 * READ)
async def _busy_touch(use: Use) -> None:
    await use.cache.set(use.key, 1)
    _expect(await use.cache.touch(use.key, "1h"), True)


@_action("bulk", "own", READ, places=_BULK_KEYS)
async def _get_many(use: Use) -> None:
    _expect(await use.cache.get_many([f"{use.key}{number}" for number in range(_BULK_KEYS)]), {})


@_action("bulk", "own", 3 * WRITE + 2 * READ, places=40)
async def _set_list_and_delete(use: Use) -> None:
    keys = sorted(f"{use.key}{number}" for number in range(40))
    await use.cache.set_many(dict.fromkeys(keys, 1))
    _expect(sorted([key async for key in use.cache.keys(use.key)]), keys)
    await use.cache.delete_many(keys[:10])
    _expect(await use.cache.delete_prefix(use.key), 30)


@_action("bulk", "own", 3 * WRITE + 2 * READ, places=len(_LARGE_VALUE) >> 13)
async def _large_value(use: Use) -> None:
    await use.cache.set(use.key, _LARGE_VALUE)
    _expect(await use.cache.get(use.key), _LARGE_VALUE)


# --- loaders and watches ---


@_action("loaders", "result", 2 * READ + 2 * WRITE, runs=1)
async def _cached(use: Use) -> None:
    _expect(await use.cache.cached(ttl=use.ttl_s, key=lambda _: use.key)(use.work)(7), 7)


@_action("loaders", "own", 3 * READ + 2 * WRITE, runs=1)
async def _get_or_set(use: Use) -> None:
    loaded_s = use.site.now_s() + use.work_s
    await use.cache.get_or_set(use.key, lambda: use.work(7), use.ttl_s, cache_timeout="1m", on_unavailable="raise")
    await asyncio.sleep(WRITE * use.site.trip_s)  # The caller does not wait for the write.
    left_s = await use.cache.ttl(use.key) or 0
    if use.limit_s is None and use.site.now_s() + left_s < loaded_s + use.ttl_s - 2 * SKEW_S:
        use.site.judge("time-to-live", [f"the result in {use.key} has {left_s:.3f} s left of {use.ttl_s:.3f} s"])


@_action("loaders", "report", 3 * READ + 2 * WRITE + 2 * CHANGE, runs=1, pause_s=0.25, places=_COSTLY)
async def _load_under_lock(use: Use) -> None:
    _expect(await use.cache.get_or_set(use.key, lambda: use.work(7), use.ttl_s, lock="exact"), 7)


@_action("watches", "own", WRITE + 3 * READ, pause_s=0.25)
async def _watch(use: Use) -> None:
    wait_s = use.site.draw.choice((None, 0, 0.01))
    async with use.cache.watch(use.key, values=True, interval=_POLL_S) as watch:
        await use.cache.set(use.key, 7)
        while (change := await watch.next(wait_s)) is None:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
    _expect(getattr(change, "value", change), 7)


# --- keys with fields ---


@_action("collections", "counter", FIELD, places=_COSTLY)
async def _count(use: Use) -> None:
    await use.cache.counter(use.key).add()


@_action("collections", "window", FIELD + READ, places=_COSTLY)
async def _count_briefly(use: Use) -> None:
    await use.cache.counter(use.key, ttl=use.ttl_s).add()
    await use.cache.counter_values([use.key])


@_action("collections", "members", FIELD + READ, places=_COSTLY)
async def _add_member(use: Use) -> None:
    await use.cache.set_(use.key).add(use.process.name, ttl=use.ttl_s)
    await use.cache.set_(use.key).members()


@_action("collections", "map", 2 * FIELD + READ, places=_COSTLY)
async def _set_and_remove_name(use: Use) -> None:
    names = use.cache.map_(use.key)
    name = str(use.site.draw.getrandbits(64))
    await names.set(name, 7)
    _expect(await names.get(name), 7)
    await names.remove(name)


@_action("collections", "own", 2 * FIELD + READ, places=_COSTLY)
async def _write_sibling(use: Use) -> None:
    await use.cache.siblings(use.key).write(7)
    _expect(await use.cache.siblings(use.key).resolve(max), 7)


# --- exact keys: each action adds 1 to a "sum", or gives a "quota" its time to live ---


@_exact("changes", "sum", CHANGE)
async def incr(use: Use) -> None:
    await use.cache.incr(use.key)


@_exact("changes", "sum", UPDATE, runs=1)
async def _update(use: Use) -> None:
    async def add_one(count: int | None) -> Any:
        return await use.work((count or 0) + 1)

    await use.cache.update(use.key, add_one)


@_exact("changes", "log", CHANGE)
async def _append(use: Use) -> None:
    await use.cache.namespace(serializer="bytes").append(use.key, b".")


@_exact("calculations", "sum", UPDATE, runs=1)
async def _blocking_update(use: Use) -> None:
    def add_one(count: int | None) -> int:
        use.process.calculate(use.work_s)
        return (count or 0) + 1

    await use.cache.update(use.key, add_one)


@_exact("expiries", "quota", CHANGE)
async def _brief_incr(use: Use) -> None:
    await use.cache.incr(use.key, ttl=use.ttl_s)


@_exact("expiries", "quota", CHANGE)
async def _brief_set(use: Use) -> None:
    await use.cache.set(use.key, 1, ttl=use.ttl_s)


@_exact("expiries", "quota", CHANGE)
async def _brief_add(use: Use) -> None:
    await use.cache.add(use.key, 1, ttl=use.ttl_s)


@_exact("expiries", "quota", CHANGE)
async def _brief_cas(use: Use) -> None:
    await use.cache.cas(use.key, 1, 2, ttl=use.ttl_s)


@_exact("expiries", "quota", CHANGE)
async def _brief_touch(use: Use) -> None:
    await use.cache.touch(use.key, use.ttl_s)


# The function runs again if the value has expired meanwhile.
@_exact("expiries", "quota", 2 * UPDATE, runs=2)
async def _brief_update(use: Use) -> None:
    async def reset(_count: int | None) -> Any:
        return await use.work(1)

    await use.cache.update(use.key, reset, ttl=use.ttl_s)


@_exact("transactions", "sum", UPDATE, runs=1)
async def _transact(use: Use) -> None:
    async def book(transaction: Transaction) -> None:
        transaction.set(use.key, await use.work(await transaction.get(use.key, 0) + 1))

    await use.cache.transact(book)


@_exact("transactions", "sum", COMMIT, runs=1, keys=2)
async def _transact_with_receipt(use: Use) -> None:
    async def book(transaction: Transaction) -> None:
        transaction.set(f"{use.key} receipt", await use.work(await transaction.incr(use.key)))

    await use.cache.transact(book)


# --- locks: a "lock" outlasts the run unless it is released, and a "lease" needs renewals ---


@_exact("locks", "lock", 2 * CHANGE, runs=1)
async def _lock(use: Use) -> None:
    async with use.lock(renew=False):
        await use.work()


@_exact("locks", "lock", 3 * CHANGE, runs=1)
async def _extended_lock(use: Use) -> None:
    async with use.lock(renew=False) as lock:
        _expect(await lock.wait_lost(use.work_s), False)
        await lock.extend()


@_exact("locks", "lease", 3 * CHANGE, runs=1)
async def _renewed_lock(use: Use) -> None:
    async with use.lock(renew=True):
        await use.work()


@_exact("locks", "lease", 3 * CHANGE, runs=1)
async def _hasty_release(use: Use) -> None:
    await (lock := use.lock(renew=True)).acquire()
    try:
        await use.work()
    finally:
        with suppress(TimeoutError):
            await asyncio.wait_for(lock.release(), None if use.site.plan.impatience == "none" else 0)
