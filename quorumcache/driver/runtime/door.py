"""Gives requests to the core for `Engine.submit`, with their weights, their patience and their effect on loaders."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.client.exact.waiting import Waiting, leave, renew
from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Heard, Outcome
from quorumcache.core.client.room import RoomQuestion
from quorumcache.core.client.transaction.runner import Callback
from quorumcache.core.model import DELETE
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.increments import Adders, Submitter
from quorumcache.driver.runtime.line import DELETE_WAIT_S_MAX, has_begun, patience_s
from quorumcache.driver.runtime.single_flight import SingleFlight
from quorumcache.driver.runtime.statistics import Statistics
from quorumcache.driver.runtime.tokens import AsWritten, OnlyHead, Token
from quorumcache.driver.runtime.window import EXACT_BYTES

_OTHER_SHARDS: Final = Failed(UNAVAILABLE, "the cluster has another number of shards now: list again, from the start")


class Host(Submitter, Protocol):
    """The part of `Engine` that requests need."""

    _core: Coordinator
    adders: Adders
    loads: SingleFlight[bytes | None]
    statistics: Statistics


def weight_of(engine: Host, request: r.Request) -> int:
    """Return the bytes that `request` takes of the window (§14b, rule 6)."""
    if type(request) is r.WriteSlot:
        needs_base = request.base and not engine._core.generations.knows(request.base)
        return len(request.value) + (EXACT_BYTES if needs_base else 0)
    if type(request) is r.ChangeSlot:
        return EXACT_BYTES + (0 if request.write is None else len(request.write.value))
    if type(request) is r.ReadVersions:
        return EXACT_BYTES * len(request.slots)  # A commit will follow.
    if type(request) is r.CommitWrites:
        return sum(EXACT_BYTES + len(change.value) for change in request.writes.values())
    return 0


def patience_s_of(request: r.Request) -> float:
    """Return how long a request of the running task may wait under overload (§14b, rule 12)."""
    if has_begun.get():
        return math.inf
    write = request.write if type(request) is r.ChangeSlot else request
    is_deletion = type(write) is r.WriteSlot and write.kind == DELETE and not write.base
    return DELETE_WAIT_S_MAX if is_deletion else patience_s.get()


def overtake_loaders(engine: Host, request: r.Request) -> None:
    """Keep the running loaders of the slots that `request` writes from storing their older results."""
    for slot in _overtaken_by(request):
        engine.loads.overtake(slot)


def _overtaken_by(request: r.Request) -> Iterable[bytes]:
    if type(request) is r.WriteSlot and request.stamp_range is None:
        return (request.slot,)
    if type(request) is r.ChangeSlot and request.overtakes:
        return (request.slot,)
    return request.writes if type(request) is r.CommitWrites else ()


def _admit(engine: Host, request: r.Request, token: Token) -> None:
    engine.window.weigh(token, weight_of(engine, request))
    if engine.loads:
        overtake_loaders(engine, request)


def _read_entry(engine: Host, request: r.ReadEntry, token: Token) -> None:
    if request.head_bytes:
        token = OnlyHead(token, request.head_bytes)
    engine._core.read(request.slot, _seeing_marks(engine, token) if request.shows_mark else token, full=request.full)


def _seeing_marks(engine: Host, token: Token) -> Callback:
    """Return `token` as one of the core's own, because only these get marks."""
    return Callback(lambda outcome: engine._core.done.append((token, outcome)))


def _read_slot(engine: Host, request: r.ReadSlot, token: Token) -> None:
    core = engine._core
    if request.is_certain or request.slot in core.transactions.releasing:
        core.transactions.read_value(request.slot, token)
    else:
        core.read(request.slot, token)


def _read_copy(engine: Host, request: r.ReadCopy, token: Token) -> None:
    engine._core.read_copy(request.copies, request.copy, token)


def _confirm_copies(engine: Host, request: r.ConfirmCopies, token: Token) -> None:
    engine._core.confirm(request.copies, request.wanted, token)


def _write_slot(engine: Host, request: r.WriteSlot, token: Token) -> None:
    engine._core.write(
        request.slot,
        request.kind,
        request.value,
        request.expiry,
        token,
        request.details,
        request.base_expiry,
        request.seal,
        request.stamp_range,
    )
    _admit(engine, request, token)


def _change_slot(engine: Host, request: r.ChangeSlot, token: Token) -> None:
    if request.write is not None:
        token = AsWritten(token)
    engine._core.exact(request.slot, request.change, token)
    _admit(engine, request, token)


def _add_to_counter(engine: Host, request: r.AddToCounter, token: Token) -> None:
    engine.adders.of(engine, request.base).add(request.amount, request.expiry, token)


def _read_versions(engine: Host, request: r.ReadVersions, token: Token) -> None:
    engine._core.transactions.read(request.slots, token)
    _admit(engine, request, token)
    if request.slots:
        engine.statistics.begins("read", request.slots[0], token)


def _commit_writes(engine: Host, request: r.CommitWrites, token: Token) -> None:
    engine._core.transactions.commit(request.expected, request.writes, token, request.lifetimes_us, request.gives_way)
    _admit(engine, request, token)
    if request.writes:
        engine.statistics.begins("commit", next(iter(request.writes)), token)


def _list_keys(engine: Host, request: r.ListKeys, token: Token) -> None:
    if request.shards == engine.configuration.shards:
        engine._core.scan(request.namespace, request.prefix, request.start, request.count, token)
    else:
        engine._core.done.append((token, _OTHER_SHARDS))


def _ask_changes(engine: Host, request: r.AskChanges, token: Token) -> None:
    engine._core.changes(request.watching, token, request.began_us)


def _ask_room(engine: Host, request: r.AskRoom, token: Token) -> None:
    engine._core.schedule(RoomQuestion(engine._core, request.namespace, token, now_us()))


def _await_turn(engine: Host, request: r.AwaitTurn, token: Token) -> None:
    request.operation = Waiting(
        engine._core, request.ticket, request.until_us, now_us(), lambda *_: _tell(token, Heard({}))
    )


def _await_changes(engine: Host, request: r.AwaitChanges, token: Token) -> None:
    request.operation = request.operation or engine._core.listen(request.watching)
    request.operation.wait(lambda outcome: _tell(token, outcome), now_us())


def _tell(token: Token, outcome: Outcome) -> None:
    if not token.done():
        token.set_result(outcome)


def _end_wait(_engine: Host, request: r.EndWait, _token: Token) -> None:
    operation = request.wait.operation
    if isinstance(operation, Waiting):
        operation.stop(now_us())
    elif operation is not None:
        (operation.stop if request.is_final else operation.leave)()


def _renew_turn(engine: Host, request: r.RenewTurn, _token: Token) -> None:
    renew(engine._core, request.ticket, now_us())
    engine.kick()


def _leave_line(engine: Host, request: r.LeaveLine, _token: Token) -> None:
    if request.ticket.is_crowded:  # The turn may have outlasted the note from its call.
        engine._core.tickets.note_crowd(request.ticket.slot, now_us())
    leave(engine._core, request.ticket, request.outcome)
    engine.kick()


HANDLERS: Final[dict[type, Callable[[Host, Any, Token], None]]] = {
    r.ReadEntry: _read_entry,
    r.ReadSlot: _read_slot,
    r.ReadCopy: _read_copy,
    r.ConfirmCopies: _confirm_copies,
    r.WriteSlot: _write_slot,
    r.ChangeSlot: _change_slot,
    r.AddToCounter: _add_to_counter,
    r.ReadVersions: _read_versions,
    r.CommitWrites: _commit_writes,
    r.ListKeys: _list_keys,
    r.AskChanges: _ask_changes,
    r.AskRoom: _ask_room,
    r.AwaitTurn: _await_turn,
    r.AwaitChanges: _await_changes,
    r.EndWait: _end_wait,
    r.RenewTurn: _renew_turn,
    r.LeaveLine: _leave_line,
}
