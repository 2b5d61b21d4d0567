"""Delivers the amounts of counters exactly once. docs/internals/outbox.md has the rules and their reasons."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from quorumcache.client.outbox.changes import Run, Send, Totals, digest_of, exceeds, minus, plus
from quorumcache.client.outbox.lives import lease_end_for
from quorumcache.client.outbox.rounds import Parcel, Round
from quorumcache.client.outbox.tables import Tables
from quorumcache.core.client.fields.generations import OnlyIn
from quorumcache.core.client.outcome import UNKNOWN, Failed, Found, Outcome, Written
from quorumcache.core.model import PUT, header_slot
from quorumcache.core.types.base import field_of, field_slot, generation_of
from quorumcache.core.types.counter import (
    COUNTER_FIELD_BYTES,
    TOTAL_MAX,
    encode_totals,
    has_totals,
    lease_end_us,
    totals_of,
)
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.outcomes import error_of
from quorumcache.driver.runtime.requests import WriteSlot
from quorumcache.errors import QuorumCacheError, Unavailable

_NOTHING: Final = (0, 0)
_KEY_BYTES: Final = 32
_COPY_HAS_WRITTEN: Final = "a copy or a later state of this file has delivered changes, perhaps this one too"
#: Nodes deny a write with these words if a clone's write of the same field is ahead of it.
_OUTRUN: Final = "a counter's totals "

_log: Final = logging.getLogger("quorumcache.outbox")


def _tag(data: bytes) -> bytes:
    return digest_of(data)[:8]


@dataclass
class _Share:
    """A row's field in its counter."""

    parcel: Parcel
    field: bytes
    #: The field's totals without the row's amounts. None if only the nodes know them.
    before: Totals | None = _NOTHING
    #: The run that the field continues.
    run: Run | None = None
    #: As the nodes have them. A missing key has no generation.
    generation: bytes = b""
    totals: Totals = _NOTHING
    #: Whether a write of the field is complete in this generation.
    is_begun: bool = False

    @property
    def slot(self) -> bytes:
        return field_slot(self.parcel.base, self.field)

    @property
    def goal(self) -> Totals:
        """The field's totals with all amounts of the row."""
        return plus(self.before or self.totals, self.parcel.change.amounts)

    @property
    def is_gone(self) -> bool:
        """Whether the nodes lack the run, or the generation of the send."""
        if (send := self.parcel.change.send) is not None:
            return send.generation != self.generation
        if (run := self.run) is None:
            return False
        return run.generation_tag != _tag(self.generation) or exceeds((run.added, run.taken), self.totals)

    @property
    def is_ahead(self) -> bool:
        """Whether the field has totals that this file has not sent."""
        send = self.parcel.change.send
        is_sent = send is not None and send.totals == self.totals
        return not (is_sent or self.is_gone) and exceeds(self.totals, self.before or self.totals)

    def mark(self, totals: Totals) -> bytes:
        """Return the slot of an empty field, which says that a later life has sent `totals`."""
        name = digest_of(self.field, totals)[:8]
        return field_slot(self.parcel.base, self.field[:_KEY_BYTES] + name + self.field[COUNTER_FIELD_BYTES:])


def _totals_at(slot: bytes, found: Found | None) -> Totals | None:
    fields = () if found is None else found.fields or ()
    return max((totals_of(raw) for raw, _ in fields if header_slot(raw) == slot and has_totals(raw)), default=None)


class CounterDelivery:
    """The counters of one round. Each step handles all of them in one batch."""

    def __init__(self, round_: Round, operations: Operations) -> None:
        self._round, self._operations = round_, operations
        self._writer = operations.writer or b""

    async def deliver(self, parcels: Sequence[Parcel]) -> None:
        """Tell the round the fate of each parcel. Raises Unavailable."""
        if not parcels:
            return
        shares = await self._read(await self._round.call(lambda tables: self._choose(tables, parcels)))
        gone, shares = [x for x in shares if x.is_gone], [x for x in shares if not x.is_gone]
        await self._give_up([share for share in gone if share.parcel.change.send])
        shares += await self._read([self._new_run(share.parcel) for share in gone if not share.parcel.change.send])
        shares = [x for x in shares if not x.is_ahead] + await self._explained([x for x in shares if x.is_ahead])
        repeated = [share for share in shares if (send := share.parcel.change.send) and self._is_open(share, send)]
        fresh = [share for share in shares if share.parcel.change.send is None and self._fits(share)]
        await self._begin([share for share in fresh if not share.is_begun])
        repeated, fresh = await self._marked(repeated), await self._marked([x for x in fresh if x.is_begun])
        if fresh:
            await self._round.call(lambda tables: self._record(tables, fresh), syncs=True)
        sent = [*fresh, *repeated]
        outcomes = await self._operations.run_many(list(map(self._write_of, sent)), is_write=True)
        for index, (share, outcome) in enumerate(zip(sent, outcomes, strict=True)):
            self._settle(share, outcome, is_first=index < len(fresh))

    # --- choosing the field ---

    def _choose(self, tables: Tables, parcels: Sequence[Parcel]) -> list[_Share]:
        has_room = tables.trim_runs()
        return [self._share_for(parcel, tables.run_of(parcel.change), has_room) for parcel in parcels]

    def _share_for(self, parcel: Parcel, run: Run | None, has_room: bool) -> _Share:
        if (send := parcel.change.send) is not None:
            return _Share(parcel, send.field, minus(send.totals, send.amounts))
        if run is not None and run.writer_tag == _tag(self._writer):
            field = self._writer + run.name
            lasts = (lease_end_us(field) or 0) >= self._lease_end_us(parcel)
            return _Share(parcel, field, (run.added, run.taken), run) if lasts else self._new_run(parcel)
        may_be_forgotten = not has_room if run is None else bool(run.name)
        if may_be_forgotten and not self._is_inherited(parcel):  # Otherwise each send could leave a further field.
            return _Share(parcel, self._field_from(parcel, 0), None)
        return self._new_run(parcel)

    def _new_run(self, parcel: Parcel) -> _Share:
        return _Share(parcel, self._field_from(parcel, parcel.change.first))

    def _field_from(self, parcel: Parcel, first: int) -> bytes:
        return self._writer + digest_of(parcel.change.life, first)[:8] + self._lease_end_us(parcel).to_bytes(8)

    def _lease_end_us(self, parcel: Parcel) -> int:
        return lease_end_for(parcel.change.since_s, parcel.change.brief_until_s, self._operations.cluster_us())

    def _is_inherited(self, parcel: Parcel) -> bool:
        return parcel.change.life != self._round.life

    # --- reading ---

    async def _look(self, shares: list[_Share], slots: list[bytes]) -> list[tuple[_Share, Found | None]]:
        """Read one slot for each share. Leave out the shares whose read fails."""
        known = []
        for share, outcome in zip(shares, await self._operations.read_many(slots) if slots else (), strict=True):
            try:
                if not isinstance(outcome, Found):
                    share.parcel.operations.check_miss(outcome, strict=True)
                known.append((share, outcome if isinstance(outcome, Found) else None))
            except QuorumCacheError as error:
                self._round.fail(share.parcel, error)
        return known

    async def _read(self, shares: list[_Share]) -> list[_Share]:
        known = await self._look(shares, [share.slot for share in shares])
        for share, found in known:
            if found is not None:
                share.generation, share.totals = generation_of(found.header), _totals_at(share.slot, found) or _NOTHING
                share.is_begun = share.totals != _NOTHING
        return [share for share, _ in known]

    async def _give_up(self, shares: list[_Share]) -> None:
        """End the sends whose generations are over. A field without a lease shows that the key was restored."""
        for share, found in await self._look(shares, [share.parcel.base for share in shares]):
            fields = () if found is None else found.fields or ()
            if any(len(field_of(header_slot(raw))) == COUNTER_FIELD_BYTES for raw, _ in fields):
                self._round.bury(share.parcel.change, "undecided", "its counter was restored during its delivery")
            else:
                self._overtake(share)

    async def _explained(self, shares: list[_Share]) -> list[_Share]:
        """Return the shares that are ahead only by a part of their own rows, which a clone has sent. Bury the rest."""
        explained = []
        for share, found in await self._look(shares, [share.mark(share.totals) for share in shares]):
            if found is None or generation_of(found.header) != share.generation:
                continue  # The next round finds the deletion.
            if _totals_at(share.mark(share.totals), found) is not None and not exceeds(share.totals, share.goal):
                explained.append(share)
            elif self._is_inherited(share.parcel):
                share.parcel.change.send = None  # The amounts after the send may have counted too.
                self._round.bury(share.parcel.change, "undecided", _COPY_HAS_WRITTEN)
            else:
                await self._round.call(lambda tables: tables.distrust(_COPY_HAS_WRITTEN))
                raise Unavailable(_COPY_HAS_WRITTEN)
        return explained

    def _is_open(self, share: _Share, send: Send) -> bool:
        """Return whether the send of an earlier round has to be repeated. Otherwise end it."""
        change = share.parcel.change
        if not exceeds(send.totals, share.totals):
            self._confirm(share, send)
        elif not send.field.startswith(self._writer):
            self._round.bury(change, "undecided", "it was sent with another writer's key, and never confirmed")
        elif (lease_end_us(send.field) or 0) <= self._operations.cluster_us():
            self._round.bury(change, "undecided", "it was sent, and not confirmed before its field's lease ended")
        else:
            return True
        return False

    def _fits(self, share: _Share) -> bool:
        if max(share.goal) <= TOTAL_MAX:
            return True
        self._round.steps.append(lambda tables: tables.remember(share.parcel.change, Run()))
        return False

    # --- writing ---

    async def _begin(self, shares: list[_Share]) -> None:
        """Write totals of 0, which creates a missing key. No rival creator can end the generation afterwards."""
        zeros, writes, written = encode_totals(0, 0), [], []
        for share in shares:
            change, operations, base = share.parcel
            try:
                writes.append(WriteSlot(share.slot, PUT, b"", 0, operations.expiry(change.key_ttl_s), zeros, base=base))
                written.append(share)
            except QuorumCacheError as error:
                self._round.fail(share.parcel, error)
        for share, outcome in zip(written, await self._operations.run_many(writes, is_write=True), strict=True):
            if isinstance(outcome, Written):
                share.generation, share.is_begun = outcome.generation, not outcome.overtaken
            else:
                self._fail(share, outcome)

    async def _marked(self, shares: list[_Share]) -> list[_Share]:
        """Write the marks of inherited rows, whose life may go on elsewhere. Return the shares that may be sent."""
        ready, inherited, writes = list[_Share](), list[_Share](), []
        for share in shares:
            (inherited if self._is_inherited(share.parcel) else ready).append(share)
        for share in inherited:
            send, zeros = share.parcel.change.send, OnlyIn(share.generation, encode_totals(0, 0))
            slot = share.mark(send.totals if send else share.goal)
            writes.append(WriteSlot(slot, PUT, details=zeros, base=share.parcel.base))
        for share, outcome in zip(inherited, await self._operations.run_many(writes, is_write=True), strict=True):
            if isinstance(outcome, Written):
                ready.append(share)
            elif isinstance(outcome, Failed):
                self._fail(share, outcome)
        return ready

    def _record(self, tables: Tables, shares: list[_Share]) -> None:
        for share in shares:
            change = share.parcel.change
            part = change.amounts, change.count, change.last, self._round.read_s
            change.send = Send(share.field, share.generation, share.goal, *part)
            tables.set_send(change, change.send)

    def _write_of(self, share: _Share) -> WriteSlot:
        send = share.parcel.change.send
        assert send is not None
        details = OnlyIn(send.generation, encode_totals(*send.totals))
        return WriteSlot(share.slot, PUT, details=details, base=share.parcel.base)

    def _settle(self, share: _Share, outcome: Outcome, *, is_first: bool) -> None:
        """After a miss or a rival's write, the next round's read decides. That rival may have had lower totals."""
        change = share.parcel.change
        assert change.send is not None
        if isinstance(outcome, Written) and not outcome.overtaken:
            self._confirm(share, change.send)
        elif isinstance(outcome, Failed):
            if is_first and outcome.kind != UNKNOWN:  # Nothing was written, so the amounts can wait for any time.
                change.send = None
                self._round.steps.append(lambda tables: tables.set_send(change, None))
            self._fail(share, outcome)

    def _fail(self, share: _Share, outcome: Outcome) -> None:
        error = error_of(outcome)
        self._round.fail(share.parcel, Unavailable(str(error)) if _OUTRUN in str(error) else error)

    def _confirm(self, share: _Share, send: Send) -> None:
        self._round.end(share.parcel.change)
        run = Run(send.field[_KEY_BYTES:], _tag(send.field[:_KEY_BYTES]), _tag(send.generation), *send.totals)
        self._round.steps.append(lambda tables: tables.remember(share.parcel.change, run))

    def _overtake(self, share: _Share) -> None:
        """End a send whose generation is over. Its amounts were accepted before that, so they went with the key."""
        change = share.parcel.change
        added, taken = (change.send or change).amounts
        _log.warning("the counter %r has ended during the delivery of %+d", change.target.key, added - taken)
        self._round.end(change, "overtaken")
