"""Takes jobs that share keys to one commit: load, run in memory, commit, and all that again after a conflict.

Most batches have one key without pages. Their jobs run inside one compare-and-set, or after one read, without a task.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.exact.transaction import commit
from quorumcache.client.pipeline import ChangeSlot, ReadSlot, WriteSlot, begin_pipeline, run_pipeline
from quorumcache.core.client.exact.draft import Change, Unconditional
from quorumcache.core.client.outcome import Committed, Decided, Failed, Outcome
from quorumcache.core.model import DELETE, PUT
from quorumcache.errors import InvalidValue, OutcomeUnknown, QuorumCacheError, Unavailable
from quorumcache.gateway.redis.database import Database
from quorumcache.gateway.redis.executor.attempt import Attempt
from quorumcache.gateway.redis.executor.eviction import Eviction
from quorumcache.gateway.redis.executor.job import Job, TooLarge
from quorumcache.gateway.redis.executor.page_cache import PageCache
from quorumcache.gateway.redis.executor.store import (
    Loader,
    ReadLimit,
    raise_if_failed,
    record_in,
    record_of,
    version_after,
    write_records,
)
from quorumcache.gateway.redis.executor.sweeper import STAGING_S_MAX, Sweeper
from quorumcache.gateway.redis.executor.turns import Turns
from quorumcache.gateway.redis.executor.waiters import Waiter, Waiters
from quorumcache.gateway.redis.keyspace.view import Event, Name, Snapshot, View
from quorumcache.gateway.redis.protocol.errors import Fault, fault_of
from quorumcache.gateway.redis.records import ABSENT, Record

#: The limit of keys that one job may name.
KEYS_MAX: Final = 4096
#: After a conflict, a batch pauses for a random time. Its upper limit doubles with each conflict.
_PAUSE_S: Final = 0.004
_PAUSE_S_MAX: Final = 0.016


@dataclass(frozen=True, slots=True)
class Services:
    """The parts of an executor that its batches use."""

    client: Client
    pages: PageCache
    waiters: Waiters
    turns: Turns
    sweeper: Sweeper
    eviction: Eviction
    new_limit: Callable[[], ReadLimit]
    #: Takes the events of a commit, and the versions of the keys that it wrote.
    committed: Callable[[list[Event], dict[bytes, bytes]], None]
    spawn: Callable[[Coroutine[Any, Any, None]], None]


class Batch:
    """Gives each of `jobs` its reply, or makes it wait, and then calls `ended`. `names` has the keys of all jobs."""

    __slots__ = ("_attempt", "_claimed", "_ended", "_jobs", "_names", "_services", "_snapshot")

    def __init__(
        self, services: Services, jobs: list[Job], names: dict[bytes, Name], ended: Callable[[], None]
    ) -> None:
        self._services = services
        self._jobs = jobs
        self._names = names
        self._ended = ended
        self._snapshot = Snapshot(services.pages.get)
        self._claimed: list[Waiter] = []
        self._attempt: Attempt | None = None

    def start(self) -> None:
        """Begin the work."""
        services = self._services
        if len(self._names) == 1:
            ((slot, (database, key)),) = self._names.items()
            is_write = any(job.is_write for job in self._jobs)
            first = ChangeSlot(slot, Unconditional(self._change)) if is_write else ReadSlot(slot)
            # A key that was in use probably exists, and then nothing has to be looked for outside.
            probes = database.probes(key) if services.eviction.idle_s(slot) is None else ()
            if begin_pipeline(services.client, [first, *probes], self):
                return
        services.spawn(self._run(()))

    # --- one key, without a task ---

    def _change(self, header: bytes, salted: bytes, now_us: int) -> Change | None:
        view = self._try_alone(record_of(header, salted), now_us)
        return None if view is None else next(iter(_changes_of(view).values()), None)

    def _try_alone(self, record: Record, now_us: int) -> View | None:
        """Run the jobs on the record of the only key. Return their view, unless they need more than that record."""
        ((slot, name),) = self._names.items()
        self._snapshot.roots[slot] = record
        try:
            view = self._run_jobs(now_us)
        except Exception:  # noqa: BLE001 - the client's core calls this; `_run` meets the bug again and reports it
            self._attempt = None
            return None
        may_be_outside = record.data is None and name.database.collections and slot in view.read
        return view if view.is_complete and not view.pages and not may_be_outside else None

    def done(self) -> bool:
        """Return False: the batch always waits for its outcomes (`Receiver` in client/runtime/bulk.py)."""
        return False

    def set_result(self, outcomes: list[Outcome], /) -> None:
        """Take the outcomes of `start`. End the batch if nothing is left to do."""
        first, *probed = outcomes
        ((slot, name),), client = self._names.items(), self._services.client
        if (record := record_in(client, first)) is not None:
            self._try_alone(record, client.time_us)
        if self._attempt is not None and type(first) is not Failed:
            view = self._attempt.view
            if probed or not name.database.collections:
                is_inside = all(record_in(client, probe) is ABSENT for probe in probed)
            else:
                is_inside = self._snapshot.roots[slot].data is not None and view.root(slot).data is not None
            if is_inside and type(first) is Decided:
                return self._succeed({slot: version_after(first)})
            if is_inside and view.is_complete and not _changes_of(view):
                return self._succeed({})
        return self._services.spawn(self._run(outcomes))

    # --- any jobs ---

    async def _run(self, outcomes: Sequence[Outcome]) -> None:
        """Do all that is left after the `outcomes` of `start`, if there are any."""
        try:
            try:
                with closing(Loader(self._services.client, self._snapshot, self._services.new_limit())) as loader:
                    versions = await self._commit(loader, outcomes)
            except (Fault, QuorumCacheError) as error:
                await self._recover(error if isinstance(error, Fault) else self._fault_of(error))
            else:
                self._succeed(versions)
        except Exception as bug:  # noqa: BLE001 - a bug must not leave clients waiting; their connections report it
            self._answer_all(bug)

    def _fault_of(self, error: QuorumCacheError) -> Fault:
        fault = fault_of(error)
        if str(fault).startswith("OOM") and isinstance(error, Unavailable) and self._attempt is not None:
            only_deletes = all(root.data is None for root in self._attempt.view.roots.values())
            if only_deletes and all(job.fallback for job in self._jobs):
                return TooLarge("ERR full nodes delete only one key at a time")
        return fault

    async def _commit(self, loader: Loader, outcomes: Sequence[Outcome]) -> dict[bytes, bytes]:
        """Run the jobs until one attempt is committed. Return the versions of the written keys."""
        if len(self._names) > KEYS_MAX:
            raise TooLarge(f"ERR one atomic step may use {KEYS_MAX} keys, not {len(self._names)}: split it")
        if outcomes and (versions := await self._resume(loader, outcomes)):
            return versions
        names, pause_s = self._names, _PAUSE_S
        while True:
            await loader.load_roots(names)
            while not (view := self._run_jobs(self._services.client.time_us)).is_complete:
                self._check_time("its keys could not be loaded")
                await loader.load_missing(view)
                for slot in view.missing_pages:
                    self._services.pages.put(slot, self._snapshot.pages[slot])
            if (versions := await self._write(view)) is not None:
                await self._write_outside(view, loader)
                return versions
            self._check_time("other clients changed its keys again and again")
            await asyncio.sleep(random.uniform(0, pause_s))
            names, pause_s = view.names, min(2 * pause_s, _PAUSE_S_MAX)
            loader.forget_roots()

    async def _resume(self, loader: Loader, outcomes: Sequence[Outcome]) -> dict[bytes, bytes] | None:
        """Take over from `start`. Return the key's version if its compare-and-set was the commit."""
        first, *probed = outcomes
        ((slot, name),) = self._names.items()
        raise_if_failed(first)
        if isinstance(first, Decided):
            assert self._attempt is not None
            with _after_commit():
                await loader.add_root(slot, name, self._snapshot.roots[slot], probed)
            await self._write_outside(self._attempt.view, loader)
            return {slot: version_after(first)}
        if slot in self._snapshot.roots:
            await loader.add_root(slot, name, self._snapshot.roots[slot], probed)
        return None

    def _run_jobs(self, now_us: int) -> View:
        services = self._services
        self._attempt = Attempt(View(self._snapshot, now_us), services.waiters, services.turns, self._claimed)
        self._attempt.run(self._jobs)
        return self._attempt.view

    def _check_time(self, reason: str) -> None:
        if asyncio.get_running_loop().time() > self._jobs[-1].deadline_s:
            raise Fault(f"UNAVAILABLE the command's time is over, because {reason}. Nothing was written: try again")

    async def _write(self, view: View) -> dict[bytes, bytes] | None:
        """Write the new pages, then commit the roots. Return their versions, or None after a conflict."""
        snapshot, changes = self._snapshot, _changes_of(view)
        # One root with its pages is consistent. A page that is gone probably means that the root has changed.
        if not changes and len(view.read) <= 1 and not snapshot.items and None not in snapshot.pages.values():
            return {}
        database, pages = _database_of(view), view.new_pages()
        unused = [slot for slot, _ in pages]
        try:
            await _stage(database, pages)
            expected = {slot: snapshot.roots[slot].version for slot in view.read}
            result = await commit(database.strings._operations, expected, changes)
        except InvalidValue as error:
            if len(self._jobs) == 1 and self._jobs[0].is_rename and not view.pages:
                return await _rename_in_two_steps(database, snapshot, changes)
            self._services.sweeper.discard(database, unused)
            raise TooLarge(f"ERR too large for one atomic step: {error}") from None
        except QuorumCacheError as error:
            if not isinstance(error, OutcomeUnknown):
                self._services.sweeper.discard(database, unused)
            raise
        if isinstance(result, Committed):
            return result.versions
        self._services.sweeper.discard(database, unused)
        return None

    async def _write_outside(self, view: View, loader: Loader) -> None:
        """Delete what the written keys replace in namespaces of type map and set, or set its expiry time."""
        writes = [
            WriteSlot(client, base, PUT, b"", record.expires_at_us)
            if record.outside
            else WriteSlot(client, base, DELETE)
            for slot, record in view.roots.items()
            if slot in loader.outside
            for client, base in loader.outside[slot].slots
        ]
        with _after_commit():
            for outcome in await run_pipeline(self._services.client, writes):
                raise_if_failed(outcome)

    # --- the end ---

    async def _recover(self, fault: Fault) -> None:
        """End a batch that failed. If one job or the batch's size may be the cause, try smaller parts first."""
        jobs = self._jobs
        if len(jobs) > 1 and str(fault).startswith(("ERR", "NOPERM")):
            self._release({})
            for half in (jobs[: len(jobs) // 2], jobs[len(jobs) // 2 :]):
                ended = asyncio.Event()
                names = {slot: name for job in half for slot, name in job.names.items()}
                Batch(self._services, half, names, ended.set).start()
                await ended.wait()
            self._ended()
        elif isinstance(fault, TooLarge) and jobs[0].fallback is not None:
            self._release({})
            self._answer_all(await jobs[0].fallback())
        else:
            self._answer_all(fault)

    def _answer_all(self, reply: Any) -> None:
        """Give all jobs the same reply. Waiting jobs get it too if they may have taken an item."""
        is_harmless = isinstance(reply, Fault) and str(reply).startswith("UNAVAILABLE")
        self._release({} if is_harmless or self._attempt is None else dict.fromkeys(self._attempt.replies, reply))
        self._ended()
        for job in self._jobs:
            job.done(reply)

    def _succeed(self, versions: dict[bytes, bytes]) -> None:
        assert self._attempt is not None
        services, view, replies = self._services, self._attempt.view, self._attempt.replies
        for slot, page in view.pages.items():
            services.pages.put(slot, page.content)
        view.versions = versions
        services.sweeper.note(view)
        services.eviction.note(view)
        if view.events or versions:
            services.committed(view.events, versions)
        for callback in view.callbacks:
            callback()
        self._release(replies)
        for waiter in self._attempt.blocked:
            if waiter.job not in replies:
                services.waiters.add(waiter)
        self._ended()
        for job in self._jobs:
            if job in replies:
                job.done(replies[job])

    def _release(self, replies: dict[Job, Any]) -> None:
        """Answer the claimed jobs that are in `replies`. The others go on waiting."""
        for waiter in self._claimed:
            if waiter.job in replies:
                self._services.waiters.answer(waiter, replies[waiter.job])
            else:
                self._services.waiters.release(waiter)
        self._claimed.clear()


def _changes_of(view: View) -> dict[bytes, Change]:
    loaded = view.snapshot.roots
    return {
        slot: Change(DELETE) if record.data is None else Change(PUT, record.data, record.expires_at_us)
        for slot, record in view.roots.items()
        if record.data is not None or loaded[slot].data is not None or slot not in view.read
    }


def _database_of(view: View) -> Database:
    """Return a database with the namespace of all keys in `view`. Raises TooLarge if they are in several."""
    databases = {name.database.strings.namespace_name: name.database for name in view.names.values()}
    if len(databases) > 1:
        raise TooLarge(f"ERR all keys of one atomic step have to be in one namespace, not in {' and '.join(databases)}")
    return databases.popitem()[1]


async def _rename_in_two_steps(
    database: Database, snapshot: Snapshot, changes: dict[bytes, Change]
) -> dict[bytes, bytes] | None:
    """Write the new key, then delete the old one unless it was written meanwhile. Return None after a conflict."""
    (new, put), (old, delete) = changes.items()
    result = await commit(database.strings._operations, {new: snapshot.roots[new].version}, {new: put})
    if not isinstance(result, Committed):
        return None
    with _after_commit():
        if not isinstance(
            await commit(database.strings._operations, {old: snapshot.roots[old].version}, {old: delete}), Committed
        ):
            raise Fault("another client has used the old key")
    return result.versions | {old: b""}


async def _stage(database: Database, pages: list[tuple[bytes, bytes]]) -> None:
    """Write new pages. No root points to them yet, so after any error the commands have had no effect."""
    if not pages:
        return
    try:
        async with asyncio.timeout(STAGING_S_MAX):
            await write_records(database, pages)
    except TimeoutError:
        raise Unavailable(
            f"nothing was changed: {len(pages)} pages take too long to write. Split the command"
        ) from None
    except OutcomeUnknown as error:
        raise Unavailable(f"nothing was changed, because a page was not confirmed ({error})") from None


@contextmanager
def _after_commit() -> Iterator[None]:
    """Replace errors, because they would claim that nothing was written."""
    try:
        yield
    except (Fault, QuorumCacheError) as error:
        raise Fault(f"OUTCOMEUNKNOWN written, but an older value may still be there: {error}") from None
