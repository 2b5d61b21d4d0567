"""Sends reads and writes of any namespaces together. The Redis gateway runs its commands this way.

Operations are plain data, and failures come back as outcomes, not as exceptions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from quorumcache.core.client.copies import Copies, Copy
from quorumcache.core.client.exact.draft import Changer
from quorumcache.core.client.outcome import Confirmed, Outcome
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.bulk import InLine, Many, Part, Receiver, run_many
from quorumcache.driver.runtime.engine import Engine, Token
from quorumcache.driver.runtime.window import EXACT_BYTES


class ReadSlot(NamedTuple):
    """A read of a plain key, of a whole key with fields (its base slot), or of one field."""

    slot: bytes
    #: For an exact slot: miss only if q nodes vouch for that. A transaction that follows need not read the slot again.
    is_certain: bool = False


class WriteSlot(NamedTuple):
    """A write of one slot. The value is encrypted if the namespace of `space` asks for that.

    `expires_at_us` is the expiry of a plain key or a base slot. `base_expires_at_us` is the expiry of the key, if the
    write of a field creates it. Both are in cluster time, and 0 means never.
    """

    space: Operations
    slot: bytes
    kind: int
    value: bytes = b""
    expires_at_us: int = 0
    base_expires_at_us: int = 0


class ChangeSlot(NamedTuple):
    """A compare-and-set of one slot in an exact namespace.

    The outcome is `Decided`, or `Unchanged` if `change` returned None. `change` may be called several times. The
    outcome is based on the entry that its last call got.
    """

    slot: bytes
    change: Changer


Operation = ReadSlot | WriteSlot | ChangeSlot


async def run_pipeline(space: Operations, parts: Sequence[Operation]) -> list[Outcome]:
    """Run `parts` concurrently over the sessions of `space`, and return their outcomes in order.

    Operations on the same slot may take effect in any order. Raises Misuse if the client is closed.
    """
    engine = await space.open()
    if not parts:
        return []
    return await run_many(
        engine, lambda token, i: _queue(engine, parts[i], token), range(len(parts)), [None] * len(parts)
    )


def begin_pipeline(space: Operations, parts: Sequence[Operation], receiver: Receiver) -> list[Outcome | None] | None:
    """Start `parts` as `run_pipeline` does, and give their outcomes to `receiver` when all have ended.

    Return a list that gets each outcome as soon as it arrives, and has None for the others. Return None, and start
    nothing, if the client is not connected or its window lacks room for all of `parts`.
    """
    engine = space.connection.engine
    if not engine.is_ready or not engine.window.take_all(len(parts), sum(map(_cost_of, parts))):
        return None
    many = Many(engine, receiver, len(parts), [None] * len(parts))
    begun = 0
    try:
        for part in parts:
            _queue(engine, part, Part(many, begun))
            begun += 1
    finally:
        if begun < len(parts):
            del engine.callers[many]
            engine.window.leave(len(parts) - begun)
        engine.kick()
    return many.outcomes


def line_up_pipeline(space: Operations, parts: Sequence[Operation], receiver: Receiver) -> list[Outcome | None] | None:
    """Do the same as `begin_pipeline`, but let operations wait in line if the window lacks room. This needs no task."""
    outcomes, engine = begin_pipeline(space, parts, receiver), space.connection.engine
    if outcomes is not None or not engine.is_ready:
        return outcomes
    many = Many(engine, receiver, len(parts), [None] * len(parts))
    engine.window.line_up(InLine(engine, many, lambda token, i: _queue(engine, parts[i], token), range(len(parts))))
    return many.outcomes


def begin_reads(space: Operations, slots: Sequence[bytes], receiver: Receiver) -> bool:
    """Do the same as `begin_pipeline` with a `ReadSlot` for each of `slots`, but faster. Return whether it began."""
    engine = space.connection.engine
    if not engine.is_ready or not engine.window.take_all(len(slots), 0):
        return False
    many, read = Many(engine, receiver, len(slots), [None] * len(slots)), engine.core.read
    for index, slot in enumerate(slots):
        read(slot, Part(many, index))
    engine.kick()
    return True


class CopyReceiver(Protocol):
    """Takes the results of `begin_with_copies`."""

    def done(self) -> bool:
        """Return whether the caller has stopped waiting."""

    def set_result(self, result: Outcome | list[Outcome], /) -> None:
        """Take a `Confirmed`, or the outcomes of the reads. Must not raise."""


class _Confirming:
    """The token of a confirmation. If the engine fails, no copy counts as confirmed."""

    __slots__ = ("_receiver", "_wanted")

    def __init__(self, receiver: CopyReceiver, wanted: list[Copy]) -> None:
        self._receiver, self._wanted = receiver, wanted

    def done(self) -> bool:
        return self._receiver.done()

    def set_result(self, outcome: Outcome, /) -> None:
        self._receiver.set_result(outcome if type(outcome) is Confirmed else Confirmed(0, self._wanted))


def begin_with_copies(
    space: Operations, copies: Copies, wanted: list[Copy], slots: Sequence[bytes], receiver: CopyReceiver
) -> int:
    """Have the `wanted` copies confirmed, at most READ_SLOTS_MAX, and read `slots`. Either list may be empty.

    Return how many results `receiver` will get: one for the copies of each group, and one for the reads. Return 0, and
    start nothing, where `begin_reads` would.
    """
    engine = space.connection.engine
    parts = [wanted] if wanted else []
    if len(engine.configuration.groups) > 1:
        by_group: dict[bytes, list[Copy]] = {}
        for copy in wanted:
            by_group.setdefault(engine.configuration.group_of(copy.slot).id, []).append(copy)
        parts = list(by_group.values())
    if not engine.is_ready or not engine.window.take_all(len(parts), 0):
        return 0
    if slots and not begin_reads(space, slots, receiver):
        engine.window.leave(len(parts))
        return 0
    for part in parts:
        engine.core.confirm(copies, part, token := _Confirming(receiver, part))
        engine.callers[token] = None
    engine.kick()
    return len(parts) + bool(slots)


def _cost_of(part: Operation) -> int:
    """Return the bytes that an operation takes of the client's window."""
    if isinstance(part, WriteSlot):
        return len(part.value) + (EXACT_BYTES if part.space.is_exact else 0)
    return EXACT_BYTES if isinstance(part, ChangeSlot) else 0


def _queue(engine: Engine, part: Operation, token: Token) -> None:
    if type(part) is ReadSlot:
        transactions = engine.core.transactions
        if part.is_certain or part.slot in transactions.releasing:
            transactions.read_value(part.slot, token)
        else:
            engine.core.read(part.slot, token)
        return
    if len(engine.loads):
        engine.loads.overtake(part.slot)
    if isinstance(part, ChangeSlot):
        engine.window.weigh(token, EXACT_BYTES)
        engine.core.exact(part.slot, part.change, token)
        return
    space, slot, kind, value, expires_at_us, base_expires_at_us = part  # type: ignore[misc]
    space.queue_write(slot, kind, value, expires_at_us, token, b"", base_expires_at_us)
