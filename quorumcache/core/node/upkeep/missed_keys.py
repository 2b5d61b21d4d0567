"""Recovers keys that a node lacks below its floor, although q peers hold them (§8, rule 10).

One peer's word is not enough, because the node may have forgotten a newer entry. So the node takes such keys as it does
after the loss of its state: after a wait, and from q reports. `AntiEntropy` finds the keys and drives this.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Final, NamedTuple

from quorumcache.core.model import Header, header_is_delete
from quorumcache.core.node import misbehaviour
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.entry_collector import EntryCollector
from quorumcache.core.node.upkeep.entry_verdicts import EntryReport
from quorumcache.core.node.upkeep.recovery import SHARDS_AT_ONCE_MAX, settling_us
from quorumcache.core.node.upkeep.shard_reports import Round
from quorumcache.core.types.base import generation_of, rank_of

#: The most bytes of noted slots. Each peer has an equal share, so that a liar cannot crowd out the others. Further
#: slots are found again in a later round.
NOTED_BYTES_MAX: Final = 8 << 20
#: The memory for one slot beside its own bytes.
_NOTE_BYTES: Final = 512


class _Note(NamedTuple):
    #: The peer that listed the slot first.
    source: int
    #: By this time, all operations have ended that may count an earlier answer of this node.
    settled_us: int
    #: The peers that have listed the slot since `settled_us`.
    holders: set[int]


class MissedKeys(EntryCollector):
    """Asks for the reports of one shard at a time. Up to `sources` peers suggest slots."""

    def __init__(self, node: Node, *, first_id: int, sources: int) -> None:
        super().__init__(node, first_id, None, SHARDS_AT_ONCE_MAX)
        self._notes: dict[int, dict[bytes, _Note]] = {}  # by shard and slot
        self._noted_bytes: Counter[int] = Counter()  # by source
        self._share_bytes = NOTED_BYTES_MAX // sources
        self._due: dict[int, None] = {}  # The shards to ask for, in order.

    @property
    def is_busy(self) -> bool:
        """Whether `wake` has work left."""
        return bool(self._due or self._rounds)

    def awaits(self, request_id: int, peer: int) -> bool:
        """Return whether `peer` owes the page that `request_id` asks for."""
        return any(active.requests.get(peer) == request_id for active in self._rounds.values())

    def note(self, slot: bytes, peer: int, now_us: int) -> None:
        """Note that `peer` lists `slot`, which the floor keeps out of this node."""
        configuration = self.node.configuration
        number = configuration.shard_of(slot)
        notes = self._notes.setdefault(number, {})
        note = notes.get(slot)
        if note is None:
            if self._noted_bytes[peer] < self._share_bytes:
                self._noted_bytes[peer] += len(slot) + _NOTE_BYTES
                notes[slot] = _Note(peer, now_us + settling_us(configuration), set())
                self.node.missed[slot] = b""
        elif now_us >= note.settled_us:
            note.holders.add(peer)
            if len(note.holders) >= self.node.slots.holders_needed(slot) and number not in self._rounds:
                self._due[number] = None

    def keep_only(self, number: int, peer: int, listed: set[bytes]) -> None:
        """Forget the slots of a shard that `peer` has suggested, unless they are `listed` again."""
        if notes := self._notes.get(number):
            self._forget(number, [slot for slot, note in notes.items() if note.source == peer and slot not in listed])

    def _forget(self, number: int, slots: list[bytes]) -> None:
        for slot in slots:
            self._noted_bytes[self._notes[number].pop(slot).source] -= len(slot) + _NOTE_BYTES
            self.node.missed.pop(slot, None)

    def _advance(self, now_us: int) -> None:
        if self._due and not self._rounds:
            number = next(iter(self._due))
            del self._due[number]
            self._begin_round(self.node.slots.shards[number], partial(EntryReport, {}), now_us)

    def _conclude(self, active: Round[EntryReport], reports: list[EntryReport], now_us: int) -> None:
        self._certificates.clear()
        number, count, place_of = active.shard.number, self.recovered_count, self.node.slots.place_of
        settled = {slot: None for slot, note in self._notes[number].items() if note.settled_us <= active.began_us}
        if len(reports) < self._q:
            settled = {slot: None for slot in settled if slot in self.node.slots.accepted_keys}
        if settled:
            reported = (slot for report in reports for slot in report.entries if place_of(slot) in settled)
            self._recover_all(dict.fromkeys(reported), reports, now_us)
            self._forget(number, list(settled))
        if self.recovered_count > count:
            misbehaviour.renew_incarnation(self.node)

    def _recover_key(self, base_slot: bytes, fields: list[bytes], reports: list[EntryReport], now_us: int) -> None:
        """After an accepted loss, leave out the generations of a stranded key that only liars may show."""
        if base_slot in self.node.slots.accepted_keys:
            shown = [generation_of(x.entries[base_slot][0].raw) if base_slot in x.entries else b"" for x in reports]
            reports = [x for x, its in zip(reports, shown, strict=True) if shown.count(its) > self._asked.f]
        super()._recover_key(base_slot, fields, reports, now_us)

    def _is_doubtful(self, slot: bytes, time_us: int, reports: list[EntryReport]) -> bool:
        """After an accepted loss, f+1 reports with a stranded key are enough."""
        if slot in self.node.slots.accepted_keys:
            return sum(slot in report.entries for report in reports) <= self.node.configuration.f
        return super()._is_doubtful(slot, time_us, reports)

    def _may_take(self, header: Header, now_us: int) -> bool:
        """Take only a live key that is not older than any commit which the node has confirmed during the wait."""
        confirmed = self.node.missed.get(header.slot)
        has_ended = header_is_delete(header.raw) or 0 < header.expires_at_us <= now_us
        if confirmed is None or has_ended:
            return False
        is_recent = rank_of(header.raw) >= confirmed or header.slot in self.node.slots.accepted_keys
        return is_recent and super()._may_take(header, now_us)
