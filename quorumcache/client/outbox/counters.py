"""Delivers the amounts of counters exactly once. docs/internals/outbox.md has the rules and their reasons."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from quorumcache.client.outbox.changes import Send, Totals, digest_of, plus
from quorumcache.client.outbox.rounds import Parcel, Round
from quorumcache.client.outbox.tables import Tables
from quorumcache.core.client.fields.generations import OnlyIn
from quorumcache.core.client.outcome import UNKNOWN, Failed, Found, Missed, Outcome, Written
from quorumcache.core.model import PUT, header_slot
from quorumcache.core.types.base import field_slot, generation_of
from quorumcache.core.types.counter import TOTAL_MAX, encode_totals, has_totals, lease_end_us, totals_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.outcomes import error_of
from quorumcache.driver.runtime.requests import WriteSlot
from quorumcache.errors import QuorumCacheError, Unavailable

#: A field takes fresh sends for one period, and its lease lasts for one more.
FIELD_PERIOD_US: Final = 15 * 86_400_000_000
_NOTHING: Final = (0, 0)
_COPY_HAS_WRITTEN: Final = "a copy or a later state of this file has delivered changes, perhaps this one too"


@dataclass
class _Share:
    """The outbox's field in one counter, as the nodes have it. A missing key has no generation."""

    parcel: Parcel
    field: bytes
    generation: bytes = b""
    totals: Totals = _NOTHING
    #: Whether a write of the field is complete in this generation.
    is_begun: bool = False

    @property
    def slot(self) -> bytes:
        return field_slot(self.parcel.base, self.field)

    @property
    def digest(self) -> bytes:
        return digest_of(self.slot, self.generation)


class CounterDelivery:
    """The counters of one round. Each step handles all of them in one batch."""

    def __init__(self, round_: Round, operations: Operations) -> None:
        self._round, self._operations = round_, operations
        self._writer = operations.writer or b""

    async def deliver(self, parcels: Sequence[Parcel]) -> None:
        """Tell the round the fate of each parcel. Raises Unavailable."""
        if not (shares := await self._read(parcels)):
            return
        if not await self._round.call(lambda tables: self._are_own(tables, shares)):
            raise Unavailable(_COPY_HAS_WRITTEN)
        repeated = [share for share in shares if (send := share.parcel.change.send) and self._is_open(share, send)]
        fresh = [share for share in shares if share.parcel.change.send is None and self._fits(share)]
        await self._begin([share for share in fresh if not share.is_begun])
        if fresh := [share for share in fresh if share.is_begun]:
            await self._round.call(lambda tables: self._record(tables, fresh), syncs=True)
        sent = [*fresh, *repeated]
        outcomes = await self._operations.run_many(list(map(self._write_of, sent)), is_write=True)
        for index, (share, outcome) in enumerate(zip(sent, outcomes, strict=True)):
            self._settle(share, outcome, is_first=index < len(fresh))

    def _field_for(self, parcel: Parcel) -> bytes:
        if parcel.change.send is not None:
            return parcel.change.send.field
        end_us = (self._operations.cluster_us() // FIELD_PERIOD_US + 2) * FIELD_PERIOD_US
        return self._writer + digest_of(self._round.identity)[:8] + end_us.to_bytes(8)

    async def _read(self, parcels: Sequence[Parcel]) -> list[_Share]:
        shares, known = [_Share(parcel, self._field_for(parcel)) for parcel in parcels], []
        for share, outcome in zip(shares, await self._operations.read_many([x.slot for x in shares]), strict=True):
            if isinstance(outcome, Found):
                own = (raw for raw, _ in outcome.fields or () if header_slot(raw) == share.slot and has_totals(raw))
                share.generation, share.totals = generation_of(outcome.header), max(map(totals_of, own), default=(0, 0))
            else:
                try:
                    share.parcel.operations.check_miss(outcome, strict=True)
                except QuorumCacheError as error:
                    self._round.fail(share.parcel, error)
                    continue
            known.append(share)
        return known

    def _are_own(self, tables: Tables, shares: list[_Share]) -> bool:
        """Return whether this file has sent all that its fields hold. Otherwise give up its waiting changes."""
        remembers_all = tables.trim_fields()
        for share in shares:
            send, most = share.parcel.change.send, tables.totals(share.digest)
            share.is_begun = most is not None or share.totals != _NOTHING
            if send is not None and send.generation == share.generation:
                most = send.totals
            elif most is None:
                most = _NOTHING if remembers_all else share.totals
            if share.totals[0] > most[0] or share.totals[1] > most[1]:
                tables.distrust(_COPY_HAS_WRITTEN)
                return False
        return True

    def _is_open(self, share: _Share, send: Send) -> bool:
        """Return whether the send of an earlier round has to be repeated. Otherwise end it."""
        change = share.parcel.change
        if share.generation != send.generation:
            self._overtake(share)
        elif share.totals == send.totals:
            self._confirm(share, send)
        elif not send.field.startswith(self._writer):
            self._round.bury(change, "undecided", "it was sent with another writer's key, and never confirmed")
        elif (lease_end_us(send.field) or 0) <= self._operations.cluster_us():
            self._round.bury(change, "undecided", "it was sent more than 15 days ago, and never confirmed")
        else:
            return True
        return False

    def _fits(self, share: _Share) -> bool:
        if max(plus(share.totals, share.parcel.change.amounts)) <= TOTAL_MAX:
            return True
        self._round.steps.append(Tables.renew_fields)
        return False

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
                self._round.fail(share.parcel, error_of(outcome))

    def _record(self, tables: Tables, shares: list[_Share]) -> None:
        for share in shares:
            change = share.parcel.change
            part = change.amounts, change.count, change.last, self._round.read_s
            change.send = Send(share.field, share.generation, plus(share.totals, change.amounts), *part)
            tables.set_send(change, change.send)
            tables.remember(share.digest, share.totals)

    def _write_of(self, share: _Share) -> WriteSlot:
        send = share.parcel.change.send
        assert send is not None
        details = OnlyIn(send.generation, encode_totals(*send.totals))
        return WriteSlot(share.slot, PUT, details=details, base=share.parcel.base)

    def _settle(self, share: _Share, outcome: Outcome, *, is_first: bool) -> None:
        change = share.parcel.change
        assert change.send is not None
        if isinstance(outcome, Written):
            self._confirm(share, change.send)
        elif isinstance(outcome, Missed):
            self._overtake(share)
        else:
            assert isinstance(outcome, Failed)
            if is_first and outcome.kind != UNKNOWN:  # Nothing was written, so the amounts can wait for any time.
                change.send = None
                self._round.steps.append(lambda tables: tables.set_send(change, None))
            self._round.fail(share.parcel, error_of(outcome))

    def _confirm(self, share: _Share, send: Send) -> None:
        self._round.end(share.parcel.change)
        self._round.steps.append(lambda tables: tables.remember(share.digest, send.totals))

    def _overtake(self, share: _Share) -> None:
        """End a send whose generation is over. Its amounts were accepted before that, so they went with the key."""
        self._round.end(share.parcel.change, "overtaken")
