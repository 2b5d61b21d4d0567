"""The confirmed sends that a twin's write may still replace. Each method runs within a transaction of file.py."""

import math
from collections.abc import Sequence
from functools import reduce
from typing import Final

import msgspec
from msgspec.structs import replace

from quorumcache.client.outbox.changes import Pending, Totals, body_of, checked, digest_of, exceeds, plus
from quorumcache.client.outbox.tables import ROUND_ROWS_MAX, Tables

#: The sends of so long a time are one part of a confirmation. A check that fails waits as long.
_PART_US: Final = 30_000_000
_REPLACED: Final = "a clone of this file has written the counter just after these adds, and may have replaced them"


class Confirmation(msgspec.Struct, array_like=True):
    """The latest confirmed sends to one field. This is stored data."""

    change: Pending
    field: bytes
    generation: bytes
    #: The confirmed totals, and those of the next send.
    totals: Totals
    next_totals: Totals
    #: Amounts, by the cluster time from which on no twin can replace them.
    parts: dict[int, Totals]
    #: The cluster time of a further read, just before the counter expires, or 0.
    last_chance_us: int = 0

    @property
    def place(self) -> bytes:
        """A hash that names the field."""
        return digest_of(self.change.target, self.field, self.generation)


_decode: Final = msgspec.msgpack.Decoder(Confirmation).decode


class Confirmations:
    """The table `receipts`."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._execute = tables.execute

    def due(self, now_us: float) -> list[Confirmation]:
        """Return the confirmations whose fields have to be read."""
        rows = self._execute("SELECT place FROM receipts WHERE due <= ? ORDER BY due LIMIT ?", (now_us, ROUND_ROWS_MAX))
        return [confirmation for (place,) in rows.fetchall() if (confirmation := self._at(place)) is not None]

    def next_us(self) -> float:
        """Return the cluster time at which the next confirmation is due."""
        return self._execute("SELECT min(due) FROM receipts").fetchone()[0] or math.inf

    def note_sends(self, sends: Sequence[tuple[Pending, Totals]]) -> None:
        """Note the recorded send of each change. The totals are those that its field had before."""
        with self._tables.apart():
            for change, found in sends:
                fresh = _confirmation_for(change)
                if (confirmation := self._at(fresh.place)) is not None and self._stands(confirmation, found):
                    self._save(replace(confirmation, totals=found, next_totals=fresh.totals))

    def add(self, changes: Sequence[tuple[Pending, int]], safe_us: int) -> None:
        """Remember the confirmed sends of `changes`, each with its `last_chance_us`, until a read after `safe_us`."""
        due_us = (safe_us // _PART_US + 1) * _PART_US
        with self._tables.apart():
            for change, last_chance_us in changes:
                confirmation = replace(_confirmation_for(change), last_chance_us=last_chance_us)
                parts = confirmation.parts = (self._at(confirmation.place) or confirmation).parts
                parts[due_us] = plus(parts.get(due_us, (0, 0)), confirmation.change.amounts)
                self._save(confirmation)

    def settle(self, found: dict[bytes, Totals | None], read_us: int) -> None:
        """Judge confirmations by the totals that a read found after `read_us`. None stands for a failed read."""
        with self._tables.apart():
            for place, totals in found.items():
                if (confirmation := self._at(place)) is None or not self._stands(confirmation, totals or (0, 0)):
                    continue
                if confirmation.last_chance_us <= read_us:
                    confirmation.last_chance_us = 0
                if totals is None:
                    confirmation.parts = {
                        max(read_us + _PART_US, *confirmation.parts): reduce(plus, confirmation.parts.values())
                    }
                else:
                    confirmation.parts = {
                        due_us: part for due_us, part in confirmation.parts.items() if due_us > read_us
                    }
                self._save(confirmation)

    def _stands(self, confirmation: Confirmation, found: Totals) -> bool:
        """Return False, and make a dead letter of the confirmation, if `found` are the totals of a twin."""
        if found == confirmation.next_totals or not exceeds(found, confirmation.totals):
            return True
        tables = self._tables
        self._save(replace(confirmation, parts={}))
        with self._tables.apart(-1):
            amounts = reduce(plus, confirmation.parts.values())
            # The run stays, so that a waiting row of this incarnation meets the twin too.
            tables.bury(replace(confirmation.change, amounts=amounts, life=b""), "undecided", _REPLACED)
            if confirmation.change.life == tables.fact("life"):
                tables.begin_incarnation()
        return False

    def _at(self, place: bytes) -> Confirmation | None:
        if (row := self._execute("SELECT body FROM receipts WHERE place = ?", (place,)).fetchone()) is None:
            return None
        if (data := checked(row[0])) is None:
            self._execute("DELETE FROM receipts WHERE place = ?", (place,))
            self._tables.note_loss("the record of a delivered add has a wrong checksum: check the disk")
        return None if data is None else _decode(data)

    def _save(self, confirmation: Confirmation) -> None:
        if confirmation.parts:
            row = (
                confirmation.place,
                min(*confirmation.parts, confirmation.last_chance_us or math.inf),
                body_of(confirmation),
            )
            self._execute("INSERT OR REPLACE INTO receipts VALUES (?, ?, ?)", row)
        else:
            self._execute("DELETE FROM receipts WHERE place = ?", (confirmation.place,))


def _confirmation_for(change: Pending) -> Confirmation:
    send = change.send
    assert send is not None
    sent = replace(change, amounts=send.amounts, count=send.count, send=None)
    return Confirmation(sent, send.field, send.generation, send.totals, send.totals, {})
