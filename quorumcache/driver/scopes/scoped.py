"""Reads and writes of plain and exact keys, for code that may run in a scope.

The first read of a scope also has the nodes confirm the copies of recent slots (§4, copies). So later reads find their
outcomes in the scope's memory.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from copy import copy as without_traceback
from functools import partial
from typing import Final

from quorumcache.core.client.expiry import Expiry, expiry_at
from quorumcache.core.client.outcome import Confirmed, Found, Missed, Outcome, Written
from quorumcache.core.client.read.copies import Copies, Copy
from quorumcache.core.config import Configuration
from quorumcache.core.model import DELETE, SALT_BYTES, encode_header, header_is_mark, header_stamp, stamp_of
from quorumcache.core.round_trips import RESEND_US_MIN
from quorumcache.driver.namespace.operations import MANY_MAX, Operations
from quorumcache.driver.namespace.paging import Joined, is_root
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.outcomes import error_of, has_format_changed
from quorumcache.driver.runtime.recent import RECENT_VALUE_BYTES_MAX
from quorumcache.driver.runtime.requests import ConfirmCopies, ReadEntry, Request
from quorumcache.driver.scopes.scope import SCOPE, Scope, context_without_scope, open_scopes, scope_of
from quorumcache.driver.scopes.scope_memory import CallOrigin, Deferred, ScopeMemory, Series, ended
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import Misuse, OutcomeUnknown, QuorumCacheError

Failures = dict[Key, QuorumCacheError]

#: The slots of a larger call do not count as recent, because they would push all others out.
_NOTED_SLOTS_MAX: Final = 64
_NO_STAMP: Final = stamp_of(0, bytes(32), 0)
#: The outcome that a deferred write shows to its caller.
_BEGUN: Final = Written(_NO_STAMP)
#: Takes the error of a write that the running code defers, and returns whether to ignore it. Any thread may call it.
EXCUSE: Final[ContextVar[Callable[[QuorumCacheError], bool] | None]] = ContextVar("quorumcache excuse", default=None)
#: If set, the running code's calls go to the nodes: no read comes from memory, and no write is deferred.
IS_DIRECT: Final = ContextVar("quorumcache direct", default=False)


# --- reads ---


async def read(operations: Operations, slots: Sequence[bytes], *, trusts_misses: bool = True) -> list[Outcome]:
    """Do `Operations.read_many`, from the scope's memory if possible. A large value comes as its root."""
    if (scope := scope_of(operations)) is None:
        await await_own_writes(operations, slots)
        return [await operations.read(slots[0])] if len(slots) == 1 else await operations.read_many(slots)
    known = {} if IS_DIRECT.get() else scope.memory.recall(operations, slots)
    if 0 < len(known) < len(slots):  # The others are read anyway, so add those that would become too old meanwhile.
        known = scope.memory.recall(operations, known, operations.main.engine.recent.trip_us * 3 // 2)
    if not trusts_misses:
        known = {slot: outcome for slot, outcome in known.items() if type(outcome) is Found}
    if known:
        _note_recalled(scope.memory, operations, known)
    if lacking := [slot for slot in slots if slot not in known]:
        await await_own_writes(operations, lacking)
        known |= await _fetch(scope, operations, lacking)
        if len(lacking) < len(slots):
            await _renew(scope.memory, operations, known, lacking)
    return [known[slot] for slot in slots]


async def read_values(operations: Operations, slots: Sequence[bytes]) -> list[Outcome]:
    """Do `read`, and `Operations.try_whole` for each outcome."""
    outcomes = await read(operations, slots)
    return [await operations.try_whole(slot, outcome) for slot, outcome in zip(slots, outcomes, strict=True)]


async def read_stamped(operations: Operations, slot: bytes) -> Outcome:
    """Do `read` for one slot, but ask the nodes after a deferred write, whose stamp the scope does not know."""
    (outcome,) = await read(operations, [slot])
    if type(outcome) is Found and header_stamp(outcome.header) == _NO_STAMP:
        await await_own_writes(operations, [slot])
        return await operations.read(slot)
    return outcome


def read_for_loader(operations: Operations, slot: bytes) -> Awaitable[Outcome]:
    """Do `read` for one slot, but take no miss from memory. A loader's lease begins with a real read (§4, write 7)."""
    return operations.read(slot) if SCOPE.get() is None else _first(read(operations, [slot], trusts_misses=False))


async def await_own_writes(operations: Operations, slots: Sequence[bytes]) -> None:
    """Wait for the running code's deferred writes of `slots`, before a call that goes to the nodes."""
    for scope in open_scopes():
        if scope.can_delay(operations) and (writes := scope.memory.awaited(slots)):
            await operations.wait_in_loop(ended(writes))


async def _renew(
    memory: ScopeMemory, operations: Operations, known: dict[bytes, Outcome], fetched: list[bytes]
) -> None:
    """Read the slots of `known` again whose outcomes have become too old during the read of `fetched`."""
    recalled = known.keys() - fetched
    if old := sorted(recalled - memory.recall(operations, recalled).keys()):
        await await_own_writes(operations, old)
        known.update(zip(old, await operations.read_many(old), strict=True))


def _note_recalled(memory: ScopeMemory, operations: Operations, known: dict[bytes, Outcome]) -> None:
    if (listeners := operations.connection.read_listeners).present:
        for slot, outcome in known.items():
            if type(outcome) is not Found or header_stamp(outcome.header) != _NO_STAMP:  # Else a deferred write.
                listeners.tell(slot, outcome, now_us())
    engine = operations.main.engine
    if (series := memory.series.get(engine)) is not None:
        for slot in filter(series.ahead.__contains__, known):
            engine.recent.add(slot)
            _note_more(series)


def _note_more(series: Series) -> None:
    if not series.has_more:
        series.has_more = True
        series.origin.engine.recent.note_more(series.beginnings)


async def _fetch(scope: Scope, operations: Operations, slots: list[bytes]) -> dict[bytes, Outcome]:
    """Read `slots`. In the same round trip, confirm or read the slots that the scope may want next."""
    await operations.open()
    memory = scope.memory
    copies = operations.copies
    origin = memory.origin(operations)
    series, guessed = _guess(scope, origin, slots)
    for slot in origin.engine.recent.written.intersection(guessed):
        copies.forget(slot)
        origin.engine.recent.written.discard(slot)
    kept = copies.find(guessed) if guessed else []
    ahead = [slot for slot, copy in zip(guessed, kept, strict=True) if copy is None]
    parts = _by_group(origin.configuration, list(filter(None, kept)))
    # A read ahead must not wait for another client's transaction.
    optional: list[Request] = [ReadEntry(slot, shows_mark=origin.configuration.is_exact(slot)) for slot in ahead]
    optional += [ConfirmCopies(copies, part) for part in parts]
    began_us = now_us()
    outcomes = await operations.read_many_beside(slots, optional)
    origin.engine.recent.note_read_time(took_us := now_us() - began_us)
    is_late = took_us >= RESEND_US_MIN

    found = dict(zip([*slots, *ahead], outcomes, strict=False))
    wanted = {slot: found[slot] for slot in slots}  # A read ahead may have passed a deferred write.
    if operations.configuration is not origin.configuration:
        return wanted
    certain = {slot: outcome for slot, outcome in found.items() if _is_certain(origin.configuration, outcome)}
    size_bytes = sum(len(outcome.salted) for outcome in certain.values() if type(outcome) is Found)
    used = [slot for slot in slots if slot not in series.first] if len(slots) <= _NOTED_SLOTS_MAX else []
    for slot in used:
        origin.engine.recent.add(slot)
    for slot in (*used, *ahead):
        if _has_kept_copy(operations, copies, slot, certain.get(slot)):
            series.ahead.add(slot)
        else:
            origin.engine.recent.discard(slot)
    for part, outcome in zip(parts, outcomes[len(found) :], strict=True):
        if is_late and not (type(outcome) is Confirmed and outcome.count):
            for copy in part:  # Their group may hang, and a read ahead would wait for it much longer.
                origin.engine.recent.discard(copy.slot)
        else:
            certain |= _confirmed(series, copies, part, outcome)
    memory.keep(origin, certain, size_bytes)
    return wanted


def _guess(scope: Scope, origin: CallOrigin, slots: list[bytes]) -> tuple[Series, list[bytes]]:
    """Return the series to which a read of `slots` belongs, and the other slots that are worth a question."""
    memory = scope.memory
    engine = origin.engine
    series = memory.series.get(engine)
    if series is not None and memory.is_current(series.origin, engine):
        if wants_copies := not series.first.issuperset(slots):
            _note_more(series)
    else:
        kind = scope.page, series is None
        beginnings: list[Hashable] = [hash((kind, slots[0])), hash(kind)]
        # The first slots may differ in each request, as sessions do. A series that follows an outdated one keeps them.
        first = set(slots) if series is None or series.origin.tick < memory.barrier_tick else series.first
        series = memory.series[engine] = Series(origin, first, beginnings)
        wants_copies = engine.recent.expects_more(beginnings)
    guessed = series.changed
    series.changed = []
    if wants_copies and not series.is_confirmed:
        series.is_confirmed = True
        guessed = engine.recent.to_confirm(origin.began_us)
    if not guessed or engine.is_lost or len(slots) > MANY_MAX // 2:
        return series, []
    wanted = set(slots)
    return series, [slot for slot in guessed if slot not in wanted]


def _by_group(configuration: Configuration, copies: list[Copy]) -> list[list[Copy]]:
    if len(configuration.groups) == 1:
        return [copies] if copies else []
    parts: dict[bytes, list[Copy]] = {}
    for copy in copies:
        parts.setdefault(configuration.group_of(copy.slot).id, []).append(copy)
    return list(parts.values())


def _is_certain(configuration: Configuration, outcome: Outcome) -> bool:
    """Return whether `outcome` can stand for a later read."""
    if type(outcome) is Found:
        return not is_root(outcome.salted) and not header_is_mark(outcome.header)
    return type(outcome) is Missed and outcome.vouchers > configuration.f


def _has_kept_copy(operations: Operations, copies: Copies, slot: bytes, outcome: Outcome | None) -> bool:
    if outcome is None or (type(outcome) is Found and len(outcome.salted) > RECENT_VALUE_BYTES_MAX):
        copies.forget(slot)
        return False
    operations.keep_copy(copies, slot, outcome)
    return copies.find_one(slot) is not None


def _confirmed(series: Series, copies: Copies, wanted: list[Copy], outcome: Outcome) -> dict[bytes, Outcome]:
    """Return the outcomes for the confirmed ones of `wanted`. Leave the others to the next read."""
    current = {copy.slot: copy.data for copy in wanted}
    unconfirmed = [copy.slot for copy in outcome.unconfirmed] if type(outcome) is Confirmed else list(current)
    for slot in unconfirmed:
        del current[slot]
        copies.forget(slot)
    series.changed += unconfirmed
    series.ahead.update(current)
    return current


# --- writes ---


def write_one(operations: Operations, key: Key, kind: int, stored: bytes, expiry: Expiry) -> Awaitable[Outcome]:
    """Do `write` for one key."""
    if SCOPE.get() is None:
        return operations.write_value(operations.slot(key), kind, stored, expiry)
    return _first(write(operations, [key], [(operations.slot(key), stored)], kind, expiry))


async def _first(outcomes: Awaitable[list[Outcome]]) -> Outcome:
    return (await outcomes)[0]


async def write(
    operations: Operations, keys: Sequence[Key], writes: Sequence[tuple[bytes, bytes]], kind: int, expiry: Expiry
) -> list[Outcome]:
    """Do `Operations.write_values` for the slots of `keys`. A deferred write counts as written."""
    if SCOPE.get() is None:
        return await _write_values(operations, keys, writes, kind, expiry)
    scope = scope_of(operations)
    slots = [slot for slot, _ in writes]
    _refuse_to_pass(operations, slots)
    operations.main.engine.recent.note_written(slots)
    informed = None
    try:
        if scope is not None and scope.defers and not IS_DIRECT.get() and _can_defer(operations, writes):
            if (scope.memory.is_full or scope.has_many_failures) and (running := scope.memory.running()):
                await operations.wait_in_loop(ended(running))
            if scope.has_many_failures:
                scope.raise_failure()
            _defer(scope, operations, keys, writes, kind, expiry)
            informed = scope.memory
            return [_BEGUN] * len(writes)
        await await_own_writes(operations, slots)
        if len(writes) == 1:
            outcome = await operations.write_value(slots[0], kind, writes[0][1], expiry)
            if not has_format_changed(outcome):
                return [outcome]
        return await _write_values(operations, keys, writes, kind, expiry)
    finally:
        for each in open_scopes():  # Other clients' scopes may have read these slots too.
            if each.memory is not informed:
                each.memory.note_written(slots)


async def _write_values(
    operations: Operations, keys: Sequence[Key], writes: Sequence[tuple[bytes, bytes]], kind: int, expiry: Expiry
) -> list[Outcome]:
    """Do `Operations.write_values`. If the namespace gets another format, encode the refused writes again."""
    outcomes = await operations.write_values(writes, kind, expiry)
    if operations.engine.guard.ended and (places := [at for at, x in enumerate(outcomes) if has_format_changed(x)]):
        again = [(operations.slot(keys[at]), writes[at][1]) for at in places]
        for at, outcome in zip(places, await operations.write_values(again, kind, expiry), strict=True):
            outcomes[at] = outcome
    return outcomes


def _refuse_to_pass(operations: Operations, slots: Sequence[bytes]) -> None:
    """Raise Misuse if a deferred write could undo the write of a client that cannot wait for it."""
    for scope in open_scopes():
        for each in () if scope.can_delay(operations) else scope.memory.awaited(slots):
            if each.origin.configuration.cluster_id == operations.configuration.cluster_id:
                raise Misuse(
                    "nothing was written, because an asyncio client has deferred a write of this key, and a blocking "
                    "client cannot wait for it: use one client for the key, or await the first one's barrier()"
                )


def _can_defer(operations: Operations, writes: Sequence[tuple[bytes, bytes]]) -> bool:
    """Return False for a call that needs pages, or that is certain to fail."""
    is_possible = operations.writer is not None and not operations.engine.closed and len(writes) <= MANY_MAX
    return is_possible and not any(operations.is_large(stored) for _, stored in writes)


def _defer(
    scope: Scope,
    operations: Operations,
    keys: Sequence[Key],
    writes: Sequence[tuple[bytes, bytes]],
    kind: int,
    expiry: Expiry,
) -> None:
    memory = scope.memory
    main = operations.main
    excuse = EXCUSE.get()
    own = {slot: _outcome_after(main, slot, kind, stored, expiry) for slot, stored in writes}
    deferred = Deferred(memory.origin(main), own)
    earlier = memory.add(deferred, sum(len(stored) for _, stored in writes))
    for other in open_scopes():
        if other.memory is not memory and other.can_delay(operations):
            earlier += other.memory.awaited(own)

    async def run() -> Failures:
        # The engine keeps the order of a slot's writes only if none of them is retried, or waits for a connection.
        await ended(earlier)
        wanted = [at for at, (slot, _) in enumerate(writes) if not memory.is_replaced(slot, deferred)]
        try:
            outcomes = await _write_values(
                main, [keys[at] for at in wanted], [writes[at] for at in wanted], kind, expiry
            )
        except QuorumCacheError as error:
            return dict.fromkeys(keys, without_traceback(error))  # A traceback would keep the values.
        ends = zip(wanted, outcomes, strict=True)
        return {keys[at]: error_of(each) for at, each in ends if type(each) is not Written}

    try:
        deferred.task = task = context_without_scope().run(operations.spawn, run())
    except BaseException:
        memory.end(deferred, has_failed=True)
        raise
    task.add_done_callback(partial(_end, scope, deferred, keys, excuse))


def _end(
    scope: Scope,
    deferred: Deferred,
    keys: Sequence[Key],
    excuse: Callable[[QuorumCacheError], bool] | None,
    task: asyncio.Future[Failures] | Future[Failures],
) -> None:
    if task.cancelled() or task.exception() is not None:
        why = "the client or its event loop has ended" if task.cancelled() else repr(task.exception())
        failed: Failures = dict.fromkeys(keys, OutcomeUnknown(f"the write may have taken effect or not: {why}"))
    else:
        failed = task.result()
    try:
        kinds = {type(error): error for error in failed.values()}
        ignored = [kind for kind, error in kinds.items() if excuse is not None and excuse(error)]
        scope.note_failures({key: error for key, error in failed.items() if type(error) not in ignored})
    finally:
        scope.memory.end(deferred, has_failed=bool(failed))


def _outcome_after(operations: Operations, slot: bytes, kind: int, stored: bytes, expiry: Expiry) -> Outcome:
    """Return the outcome of a read after a write. Only the stamp is unknown."""
    if kind == DELETE:
        return Missed(operations.configuration.q)
    header = encode_header(slot, _NO_STAMP, kind, bytes(32), len(stored), expiry_at(expiry, operations.cluster_us()))
    return Found(header, Joined(bytes(SALT_BYTES) + stored))
