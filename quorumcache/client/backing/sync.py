"""Read-through, write-through and write-behind for blocking clients.

Each class runs its asynchronous counterpart in the client's loop.
"""

import asyncio
import atexit
import inspect
import logging
import os
from collections.abc import Callable, Coroutine
from multiprocessing import parent_process
from multiprocessing.util import Finalize
from types import TracebackType
from typing import Any, Final, Self, overload

from quorumcache.client.backing.behind import BEHIND_BYTES_MAX, BEHIND_ENTRIES_MAX, QueueStatus, WriteBehind
from quorumcache.client.backing.queue import Durability
from quorumcache.client.backing.store import Store
from quorumcache.client.backing.through import REPAIRS_MAX, ReadThrough, WriteThrough, check_loader
from quorumcache.client.bulk_writes import bulk_write
from quorumcache.client.sync.client import SyncClient
from quorumcache.client.sync.uwsgi import is_uwsgi_master
from quorumcache.client.sync.wrappers import blocking, documented_as
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.values.arguments import Duration, Key
from quorumcache.driver.values.serialized import Serialized
from quorumcache.driver.values.serializers import Serializer
from quorumcache.errors import DeadLettered, Misuse, QuorumCacheError

#: How long a process that exits waits for the database.
EXIT_FLUSH_S: Final = 5.0

_log = logging.getLogger("quorumcache.database")


@documented_as(ReadThrough)
class SyncReadThrough:
    """Reads through the cache: `ReadThrough` for a blocking client.

        users = SyncReadThrough(client, load_user, ttl="1m")
        users.get("user:7")

    `source`: a `Store`, or a blocking function that returns a key's value. The function runs in a separate thread.
    """

    _twin: ReadThrough

    def __init__(
        self,
        client: SyncClient,
        source: Callable[[Key], Any] | Store,
        *,
        ttl: Duration | None = None,
        missing_ttl: Duration = 1.0,
        cache_timeout: Duration = 2.0,
    ) -> None:
        loader = source if isinstance(source, Store) else _in_thread(source, client.serializer)
        self._run = client._run
        self._twin = ReadThrough(client._twin, loader, ttl=ttl, missing_ttl=missing_ttl, cache_timeout=cache_timeout)

    @property
    def counts(self) -> dict[str, int]:
        return self._twin.counts

    @property
    def problem(self) -> str:
        """The last problem with the cache, in words."""
        return self._twin.problem

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    close = blocking(ReadThrough.close)
    get_many = blocking(ReadThrough.get_many)
    invalidate = blocking(ReadThrough.invalidate)

    def close_store(self) -> None:
        """Close the store in the client's loop. Call this after `close`."""
        if isinstance(self._twin.source, Store):
            self._run(self._twin.source.close())

    @overload
    def get(self, key: Key) -> Any | None: ...

    @overload
    def get[T](self, key: Key, default: T) -> Any | T: ...

    def get(self, key: Key, default: Any = None) -> Any:
        return self._run(self._twin.get(key, default))


@documented_as(WriteThrough)
class SyncWriteThrough(SyncReadThrough):
    _twin: WriteThrough

    def __init__(
        self,
        client: SyncClient,
        store: Store,
        *,
        ttl: Duration | None = None,
        missing_ttl: Duration = 1.0,
        update: bool = True,
        cache_timeout: Duration = 2.0,
        repairs_max: int = REPAIRS_MAX,
    ) -> None:
        self._run = client._run
        self._twin = WriteThrough(
            client._twin,
            store,
            ttl=ttl,
            missing_ttl=missing_ttl,
            update=update,
            cache_timeout=cache_timeout,
            repairs_max=repairs_max,
        )

    set = blocking(WriteThrough.set)
    set_many = bulk_write(blocking(WriteThrough.set_many))
    delete = blocking(WriteThrough.delete)
    delete_many = bulk_write(blocking(WriteThrough.delete_many))
    close = blocking(WriteThrough.close)

    @property
    def unrepaired(self) -> int:
        return self._twin.unrepaired


@documented_as(WriteBehind)
class SyncWriteBehind(SyncReadThrough):
    _twin: WriteBehind

    def __init__(
        self,
        client: SyncClient,
        store: Store,
        *,
        queue: str | os.PathLike[str],
        ttl: Duration | None = None,
        missing_ttl: Duration = 1.0,
        durability: Durability = "power",
        delay: Duration = 0.02,
        batch_max: int = 500,
        entries_max: int = BEHIND_ENTRIES_MAX,
        bytes_max: int = BEHIND_BYTES_MAX,
        full_timeout: Duration = 1.0,
        attempts_max: int = 10,
        save_timeout: Duration = 30.0,
        cache_timeout: Duration = 2.0,
    ) -> None:
        def make() -> WriteBehind:
            return WriteBehind(
                client._twin,
                store,
                queue=queue,
                ttl=ttl,
                missing_ttl=missing_ttl,
                durability=durability,
                delay=delay,
                batch_max=batch_max,
                entries_max=entries_max,
                bytes_max=bytes_max,
                full_timeout=full_timeout,
                attempts_max=attempts_max,
                save_timeout=save_timeout,
                cache_timeout=cache_timeout,
            )

        async def make_in_loop() -> WriteBehind:
            return make()

        self._client = client
        #: The process whose exit waits for the database, if it is a worker of `multiprocessing`.
        self._worker = 0
        self._flushed_process = 0
        # In the loop, it begins to save at once. No thread may run in uWSGI's master, so there the workers begin.
        self._twin = make() if is_uwsgi_master() else client._run(make_in_loop())
        atexit.register(self._flush_at_exit)

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:  # type: ignore[override]
        if self._worker != this_process() and parent_process() is not None:
            self._worker = this_process()
            Finalize(None, self._flush_at_exit, exitpriority=10)  # Such a worker clears `atexit`.
        return self._client._run(work)

    def close(self, *, timeout: Duration = 10.0) -> None:
        self._run(self._twin.close(timeout=timeout))
        atexit.unregister(self._flush_at_exit)

    def _flush_at_exit(self) -> None:
        if self._twin._has_work_here and self._flushed_process != this_process():
            self._flushed_process = this_process()
            try:
                self.flush(EXIT_FLUSH_S)
            except DeadLettered as error:
                _log.warning("%s", error)
            except QuorumCacheError as error:
                _log.warning("writes stay in the queue, for another process or the next start: %s", error)

    @property
    def status(self) -> QueueStatus:
        async def status() -> QueueStatus:
            return self._twin.status

        return self._run(status())

    set = blocking(WriteBehind.set)
    set_many = bulk_write(blocking(WriteBehind.set_many))
    delete = blocking(WriteBehind.delete)
    delete_many = bulk_write(blocking(WriteBehind.delete_many))
    flush = blocking(WriteBehind.flush)
    dead_letters = blocking(WriteBehind.dead_letters)
    retry_dead = blocking(WriteBehind.retry_dead)
    drop_dead = blocking(WriteBehind.drop_dead)


def _in_thread(source: Callable[[Key], Any], serializer: Serializer) -> Callable[[Key], Any]:
    """Return an async function that runs `source` in a thread. Raises Misuse unless `source` is a plain function."""
    check_loader(source)
    if inspect.iscoroutinefunction(source):
        raise Misuse("an async source for a blocking client: give a plain function, or use ReadThrough with Client")

    def serialized(key: Key) -> Serialized | None:
        return None if (value := source(key)) is None else Serialized(serializer, value)

    async def load(key: Key) -> Any:
        return await asyncio.to_thread(serialized, key)

    return load
