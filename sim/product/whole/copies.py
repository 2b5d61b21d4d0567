"""Keeps copies of a namespace: a mirror, and dicts that follow a watch and a feed. All end equal to the cluster."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from quorumcache.client import Client, Gap, Mirror, WatchEvent
from quorumcache.client.collections.any_type import handle_of
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import DeadlineExceeded, Unavailable
from sim.product.whole.feeds import FeedCopy
from sim.product.whole.program import Program
from sim.product.whole.records import COLLECTIONS, KEY_START, VALUES, Records

#: After the last write and fault, a copy gets this time to catch up.
_CATCHING_UP_S: Final = 15.0
_GLANCE_S: Final = 0.25
#: The namespaces whose events carry enough to keep a copy.
FOLLOWED: Final = (*VALUES, "maps")


async def read_keys(client: Client[Any], names: Iterable[Any]) -> dict[Any, Any]:
    """Return the values of those keys that exist, for any type of namespace."""
    if client.namespace_name not in COLLECTIONS:
        return await client.get_many(names)
    snapshots = {name: await handle_of(operations_of(client), name).snapshot() for name in names}
    return {name: snapshot.value for name, snapshot in snapshots.items() if snapshot is not None}


class EventCopy:
    """A dict of values or maps that follows a watch, as the manual says."""

    def __init__(self, client: Client[Any], prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        self.values: dict[Any, Any] = {}
        #: Is set when it has read all keys.
        self.begun = asyncio.Event()
        self.events_count = 0

    async def follow(self) -> None:
        """Apply the events for ever. After an error, begin again."""
        while True:
            with suppress(Unavailable):
                async with self._client.watch(self._prefix, values=True, expired=True, interval=0.02) as watch:
                    await self._read_all()
                    async for event in watch:
                        await (self._read_all() if isinstance(event, Gap) else self._apply(event))
            await asyncio.sleep(_GLANCE_S)

    async def _read_all(self) -> None:
        try:
            self.values = await self._listed(self._client)
        except DeadlineExceeded:  # A short `call_timeout` may never be enough for all keys.
            self.values = await self._listed(self._client.namespace(call_timeout=_CATCHING_UP_S))
        self.begun.set()

    async def _listed(self, client: Client[Any]) -> dict[Any, Any]:
        return await read_keys(client, [name async for name in client.keys(self._prefix)])

    async def _apply(self, event: WatchEvent[Any]) -> None:
        self.events_count += 1
        if event.field is not None:
            fields = self.values.setdefault(event.key, {})
            fields.pop(event.field, None)
            fields.update({} if event.deleted else {event.field: event.value})
        elif self._client.namespace_name == "maps" or event.expires_at_us:
            # The event of an expiry may come before earlier changes, and that of a map does not say what is left.
            self.values.pop(event.key, None)
            self.values |= await read_keys(self._client, [event.key])
        elif event.deleted:
            self.values.pop(event.key, None)
        else:
            self.values[event.key] = event.value


def filled(values: dict[Any, Any]) -> dict[Any, Any]:
    """Leave out empty maps, and values such as tagged results, which `get` does not show. Events do not tell these."""
    return {name: value for name, value in values.items() if value not in (None, {})}


async def difference(copy: Callable[[], dict[Any, Any] | None], read: Callable[[], Awaitable[dict[Any, Any]]]) -> str:
    """Wait until `copy()` equals the result of `read`, and return "". Return the difference if that takes too long.

    `copy` returns None while it is stale.
    """
    problem = "the cluster cannot be read"
    for _ in range(round(_CATCHING_UP_S / _GLANCE_S)):
        with suppress(Unavailable):
            truth, held = await read(), copy()
            if held == truth:
                return ""
            problem = "it stays stale" if held is None else _first_difference(held, truth)
        await asyncio.sleep(_GLANCE_S)
    return problem


def _first_difference(held: dict[Any, Any], truth: dict[Any, Any]) -> str:
    name = min(name for name in {*held, *truth} if held.get(name, ...) != truth.get(name, ...))
    return f"{name} is {held.get(name, 'missing')!r:.200}, but {truth.get(name, 'missing')!r:.200} in the cluster"


class CopyKeeper:
    """Keeps a mirror and a `FeedCopy` of `space` during the whole run.

    It also keeps an `EventCopy`, unless nodes may evict keys.
    """

    def __init__(self, records: Records, space: str) -> None:
        self._records = records
        self._space = space
        self._program = Program(records, "app")
        self._mirror: Mirror[Any] | None = None
        self._copy: EventCopy | None = None
        self._fed = FeedCopy(records.stage.world.random(f"feed of {space}"))
        self._tasks = [self._program.process.create_task(work) for work in (self._keep_mirror(), self._keep_fed())]
        if space in FOLLOWED and not records.stage.plan.ballast_kib:
            self._tasks.append(self._program.process.create_task(self._keep_copy()))

    async def check(self) -> None:
        """Give the verdict `copies`. No program may write meanwhile."""
        await self._program.run(self._compare, self._program.process)

    def stop(self) -> None:
        """End the program."""
        self._program.process.kill()

    @property
    def _refresh_s(self) -> float:
        """Only evictions need a refresh. It would hide lost events."""
        return 1 if self._records.stage.plan.ballast_kib else 3600

    async def _keep_fed(self) -> None:
        await self._fed.follow(self._program.within(self._space), KEY_START, self._refresh_s)

    async def _keep_mirror(self) -> None:
        while self._mirror is None:
            with suppress(Unavailable):
                client = self._program.within(self._space)
                self._mirror = await client.mirror(KEY_START, refresh=self._refresh_s).__aenter__()
            await asyncio.sleep(_GLANCE_S)

    async def _keep_copy(self) -> None:
        self._copy = EventCopy(self._program.within(self._space), KEY_START)
        await self._copy.follow()

    async def _compare(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()
        # In the copies' client, these reads would keep the window full, and the copies' calls could time out for ever.
        async with await self._program.connect() as client:
            reader = client.namespace(self._space, serializer="bytes", call_timeout=_CATCHING_UP_S)
            problem = await difference(self._mirrored, lambda: self._read(reader))
            self._records.expect(not problem, f"the mirror of {self._space}: {problem}", "copies")
            problem = await difference(self._fed.current, lambda: self._read_present(reader))
            self._records.expect(not problem, f"the copy that follows a feed of {self._space}: {problem}", "copies")
            if (copy := self._copy) is not None:
                problem = await difference(lambda: filled(copy.values), lambda: self._read_filled(reader))
                message = f"the copy that follows a watch of {self._space}: {problem}"
                self._records.expect(not problem, message, "copies")

    def _mirrored(self) -> dict[Any, Any] | None:
        if self._mirror is None:
            return None
        values = self._mirror.copy()  # This raises if the mirror has ended.
        return None if self._mirror.is_stale else values

    async def _read(self, reader: Client[Any]) -> dict[Any, Any]:
        return await read_keys(reader, [key.name for key in self._records.keys_of(self._space) if key.writes])

    async def _read_present(self, reader: Client[Any]) -> dict[Any, Any]:
        return {name: value for name, value in (await self._read(reader)).items() if value is not None}

    async def _read_filled(self, reader: Client[Any]) -> dict[Any, Any]:
        return filled(await self._read(reader))
