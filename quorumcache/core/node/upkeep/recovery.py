"""Fills the shards of a node that started without stored state (§7) or joined a group (§9).

The node collects reports from the group, shard by shard. If too few come, it asks again, until administrators
accept the loss.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial
from itertools import permutations
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import Entry, Header, Malformed, header_is_delete, stamp_time
from quorumcache.core.node import commit, primary
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.held import Shard
from quorumcache.core.node.upkeep.received_entries import SharedCertificates, check_entry, held_of
from quorumcache.core.node.upkeep.shard_reports import PeerReport, ReportCollector, Round
from quorumcache.core.types.base import FieldType, base_slot_of, generation_of, is_base_slot, rank_of
from quorumcache.core.types.checkpoints import (
    Checkpoint,
    is_checkpoint_slot,
)
from quorumcache.core.types.counter import writers_of

#: This is small, so that clients' requests do not wait behind many reports.
SHARDS_AT_ONCE_MAX: Final = 8
#: Fewer shards are recovered at once if they are large, but at least one. Reports wait in memory until q are complete,
#: and leave the memory fragmented afterwards.
ENTRIES_AT_ONCE: Final = 4096
#: Siblings replace each other, so recovery has to compare them in pairs. To bound that work, a report does not count
#: for a key of which it has more than `REPLACING_MAX * fields_max` entries.
REPLACING_MAX: Final = 4


class EntryReport(PeerReport):
    """The entries that one peer has reported so far."""

    def __init__(self, verified: dict[bytes, tuple[Header, Entry]]) -> None:
        super().__init__()
        #: A header's bytes -> the first verified entry with this header. All reports of a round share this table.
        self.verified = verified
        self.partial = False
        #: Keys that vanished or began again between two pages. The report may lack some of their fields.
        self.broken: set[bytes] = set()
        #: Keys with too many siblings.
        self.crowded: set[bytes] = set()
        #: The first 8 bytes of the digests of the last key's siblings.
        self.siblings: list[bytes] = []
        self.entries: dict[bytes, tuple[Header, Entry]] = {}

    @property
    def is_amid_siblings(self) -> bool:
        """Whether the next page has to bring all siblings of the last key that the report lacks."""
        return self.partial and bool(self.siblings) and base_slot_of(self.after) not in self.crowded

    def shows(self, header: Header) -> bool:
        """Return whether the report has the entry of `header`."""
        found = self.entries.get(header.slot)
        return found is not None and found[0].digest == header.digest


def settling_us(configuration: Configuration) -> int:
    """Return how long after a node's start or join all writes below its first floor have ended.

    That floor is 2 max_skew ahead of the node's clock. Clocks differ by up to max_skew, and a write takes up to
    op_time.
    """
    return max(2 * configuration.op_time_us, configuration.op_time_us + 3 * configuration.max_skew_us)


class Recovery(ReportCollector[EntryReport, m.ReportReply]):
    """Recovers the recovering shards of `node`, except those in `joined`.

    It begins `settling_us` after `started_us`. By then two kinds of writes have ended: writes that rely on an answer
    which the node gave before its restart, and writes with a stamp below its first floor.

    With `before`, an earlier epoch's configuration, it recovers the shards in `joined` instead:

    - It starts at once, because clients never count answers of two epochs together.
    - It asks that epoch's group, so `outbox` and `receive` number the nodes as `before` does.
    - It asks until q members have reported. With fewer, the node could vouch for an entry that was replaced.
    - After `settling_us` it asks once more, for entries that were written around the time of the join. The node has
      refused those writes if they were below its floor, so only a report can bring them.

    Without that second request, the node could lack such an entry while its floor is above the entry's time. To the
    next peer that recovers, this looks as if the node had evicted a newer entry. That peer might then not take the
    entry from the other nodes either (`_is_doubtful`).
    """

    _page_type = m.ReportReply
    _waits_for_quorum = True

    def __init__(
        self,
        node: Node,
        started_us: int,
        *,
        first_id: int,
        joined: Collection[int] = (),
        before: Configuration | None = None,
    ) -> None:
        super().__init__(node, first_id, before, SHARDS_AT_ONCE_MAX)
        configuration = node.configuration
        self._waiting: list[Shard] = []
        for shard in reversed(node.slots.shards):
            if not shard.recovering or (shard.number in joined) == (before is None):
                continue
            if node.index in configuration.shard_groups[shard.number].members:
                self._waiting.append(shard)
            else:
                node.slots.activate(shard)
        self._joined = joined
        self._certificates = SharedCertificates(node)
        self._entries_in_one = 0  # The number of entries in the last shard.
        #: By this time all writes below the node's first floor have ended.
        self._settled_us = started_us + settling_us(configuration)
        self._begin_us = self._settled_us if before is None else started_us
        #: The second request for a joined shard asks only for entries from this time on. Older entries were already
        #: stored when the node joined, so the first reports had them.
        self._recent_us = max(0, started_us - 2 * configuration.op_time_us - 3 * configuration.max_skew_us)
        #: Joined shards that have had their first q reports, and are asked for once more.
        self._reported: set[int] = set()
        self._again: list[Shard] = []
        #: Shards that were asked for once more because of a broken key. A liar can break one in every round.
        self._repeated: set[int] = set()
        self.deadline_us = self._begin_us
        #: How many rounds have ended with too few reports.
        self.abandoned_count = 0
        #: How many shards became active without their entries, because the node was full or a loss was accepted.
        self.given_up_count = 0
        self._loss_accepted = node.slots.loss_accepted if before is None else frozenset[int]()

    @property
    def finished(self) -> bool:
        """Return whether all shards of this recovery are active. Another recovery may have activated them."""
        shards = (*self._waiting, *self._again, *(active.shard for active in self._rounds.values()))
        return not any(shard.recovering for shard in shards)

    def wake(self, now_us: int) -> None:
        """Do the work that is due, and set `deadline_us`."""
        if now_us < self._begin_us:
            return
        super().wake(now_us)
        self.deadline_us = min([self._requests.resend_at_us, *(active.end_us for active in self._rounds.values())])

    def _advance(self, now_us: int) -> None:
        if now_us >= self._settled_us:
            self._waiting += self._again
            self._again.clear()
        at_once = max(1, min(SHARDS_AT_ONCE_MAX, ENTRIES_AT_ONCE // max(1, self._entries_in_one)))
        while self._waiting and len(self._rounds) < at_once and not self.node.slots.frozen:
            shard = self._waiting.pop()
            if shard.recovering:
                self._begin_round(shard, partial(EntryReport, {}), now_us)

    def _needed(self, active: Round[EntryReport]) -> int:
        """Return q, or f+1 if a loss is accepted. After a loss of state, wait for reports that can save a key.

        A node that joins does not wait for them, because the absent peer may be the dead node that it replaces.
        """
        if active.shard.number in self._loss_accepted:
            return self._asked.f + 1
        reports = active.complete
        is_lost = active.shard.number not in self._joined
        if is_lost and self._q <= len(reports) < len(active.peers) and self._may_save_a_key(active):
            return len(reports) + 1
        return self._q

    def _may_save_a_key(self, active: Round[EntryReport]) -> bool:
        """Return whether the missing reports could end the doubt about a key that the floor keeps out of this node."""
        slots, reports = self.node.slots, active.complete
        return any(
            len(reports) - self._q < _doubts_count(slot, time_us, reports) <= len(active.peers) - self._q
            for report in reports
            for slot, (header, _) in report.entries.items()
            if slot == slots.place_of(slot) and slot not in slots.current and not self._asked.is_exact(slot)
            if not header_is_delete(header.raw)
            if (time_us := stamp_time(generation_of(header.raw))) <= slots.floor_of(slot)
        )

    def _since_us(self, shard: Shard) -> int:
        """Return the time of the oldest entries to ask for.

        The node must not take older entries from the answers. A liar could report an entry that was replaced long ago.
        Correct peers would not contradict the liar, because they leave out the replacement if it is older too.
        """
        return self._recent_us if shard.number in self._reported else 0

    def _request(self, request_id: int, shard: Shard, report: EntryReport) -> m.Request:
        page = request_id, self._asked.digest, shard.number, report.after, self._since_us(shard)
        return m.ReportRest(*page, b"".join(report.siblings)) if report.is_amid_siblings else m.Report(*page)

    def _take(self, active: Round[EntryReport], report: EntryReport, reply: m.ReportReply) -> None:
        if reply.more and not reply.entries:
            raise Malformed("an empty page that is not the last")
        slots = self.node.slots
        headers = [self._check(report, entry) for entry in reply.entries]
        base = self._continued_base(report, headers, reply)
        if reply.more and not headers:
            raise Malformed("a page that only repeats a base")
        unordered = base if report.is_amid_siblings else None
        report.partial = reply.partial
        for header, entry in zip(headers, reply.entries, strict=True):
            may_go_back = unordered is not None and base is unordered and header.slot > unordered.slot
            if header.slot <= report.after and (not may_go_back or report.shows(header)):
                raise Malformed("a page out of order")
            kind = slots.type_of(header.slot)
            if kind is None or is_base_slot(header.slot):
                base = header
                report.siblings.clear()
            elif (
                base is None
                or base_slot_of(header.slot) != base.slot
                or generation_of(header.raw) != generation_of(base.raw)
            ):
                raise Malformed("a field without the base of its generation")
            elif kind.replaces:
                report.siblings.append(header.digest[:8])
                if len(report.siblings) > REPLACING_MAX * kind.fields_max:
                    report.crowded.add(base.slot)
            if self.node.configuration.shard_of(header.slot) != active.shard.number:
                raise Malformed("an entry of another shard")
            report.after = max(report.after, header.slot)
            report.entries[header.slot] = self._kept(active, report, header, entry)
        if len(report.entries) > self._entries_max:
            raise Malformed("a report with too many entries")

    def _continued_base(self, report: EntryReport, headers: list[Header], reply: m.ReportReply) -> Header | None:
        """If this page continues the previous page's last key, remove that key's base from the page and return it.

        The key is marked as broken if it vanished or changed its generation.
        """
        if not report.after or self.node.slots.type_of(report.after) is None:
            return None
        base_slot = base_slot_of(report.after)
        if not headers or headers[0].slot != base_slot:
            if report.partial:
                report.broken.add(base_slot)
            return None
        base, entry = headers.pop(0), reply.entries.pop(0)
        if generation_of(base.raw) != generation_of(report.entries[base_slot][0].raw):
            report.broken.add(base_slot)
        report.entries[base_slot] = (base, entry)
        return base

    def _check(self, report: EntryReport, entry: Entry) -> Header:
        """Verify `entry`, unless another peer has reported an identical one, and return its header."""
        same = report.verified.get(entry.header)
        return same[0] if same is not None and same[1] == entry else check_entry(self.node, entry)

    def _kept(
        self, active: Round[EntryReport], report: EntryReport, header: Header, entry: Entry
    ) -> tuple[Header, Entry]:
        """Return the header and entry to keep in `report`. Reports with the same header share them, to save memory."""
        same = report.verified.get(header.raw)
        if same is None:
            same = report.verified[header.raw] = header, self._certificates.shared(entry)
        others = [each for each in active.peers.values() if each.entries.get(header.slot) is same]
        self._count_unconfirmed(report, others, header.size)
        return same

    def _has_doubts(self, reports: list[EntryReport]) -> bool:
        if any(report.broken or report.crowded for report in reports):
            return True
        if any(self._without_hearsay(report.entries.values(), reports) is not reports for report in reports):
            return True
        return any(
            self._is_doubtful(slot, one.entries[slot][0].time_us, reports)
            for one, other in permutations(reports, 2)
            for slot in one.entries.keys() - other.entries.keys()
        )

    def _without_hearsay(self, chosen: Iterable[tuple[Header, Entry]], reports: list[EntryReport]) -> list[EntryReport]:
        """Find the first orphan in `chosen` that at most f `reports` show, and return the other reports.

        If there is none, return `reports` itself. The orphan may be forged, but it may also be a complete write. So
        the node may take something older only if q other reports remain.
        """
        for header, entry in chosen:
            if self._is_orphan(entry):
                others = [each for each in reports if not each.shows(header)]
                if len(reports) - len(others) <= self._asked.f:
                    return others
        return reports

    def _conclude(self, active: Round[EntryReport], reports: list[EntryReport], now_us: int) -> None:
        self._certificates.clear()
        if not active.shard.recovering:
            return
        if self.node.slots.frozen:
            self._waiting.append(active.shard)
            return
        if len(reports) >= self._q:
            slots = dict.fromkeys(slot for report in reports for slot in report.entries)
            self._entries_in_one = len(slots)
            self.node.slots.end_recovery = None
            if not self._may_take_exact(active.shard):  # exact_recovery.py takes those entries with their locks.
                slots = {slot: None for slot in slots if not self.node.configuration.is_exact(slot)}
            self._recover_all(slots, reports, now_us)
            self._rely_on_changes()
        if len(reports) >= max(self._q, self._needed(active)):
            if self._lacks_broken_key(reports) and active.shard.number not in self._repeated:
                self._repeated.add(active.shard.number)
                self._waiting.insert(0, active.shard)
                return
            if self._before is not None and active.began_us < self._settled_us:
                self._reported.add(active.shard.number)
                self._again.append(active.shard)
                return
        elif active.shard.number in self._loss_accepted:
            self.given_up_count += 1
        else:
            self.abandoned_count += 1
            if self._before is None:
                self.node.slots.end_recovery = self._give_up
            # Try the shard again last, so that slow nodes delay only the shards that need them.
            self._waiting.insert(0, active.shard)
            return
        self.node.slots.activate(active.shard)

    def _lacks_broken_key(self, reports: list[EntryReport]) -> bool:
        return any(slot not in self.node.slots.current for report in reports for slot in report.broken)

    def _give_up(self, shard: Shard) -> bool:
        """Make a lost shard active without its entries. Return False if it is no such shard."""
        if not shard.recovering or shard.number in self._joined:
            return False
        self.given_up_count += 1
        self.node.slots.activate(shard)
        return True

    def _recover_all(self, slots: Iterable[bytes], reports: list[EntryReport], now_us: int) -> None:
        keys: dict[bytes, list[bytes]] = {}
        for slot in slots:
            if self.node.slots.type_of(slot) is None:
                self._recover(slot, reports, now_us)
            else:
                keys.setdefault(base_slot_of(slot), []).append(slot)
        for base_slot, found in keys.items():
            self._recover_key(base_slot, [slot for slot in found if slot != base_slot], reports, now_us)

    def _may_take(self, header: Header, now_us: int) -> bool:
        """Return whether the node may store the highest reported entry of a register, or base of a key."""
        return not self.node.configuration.is_revoked(header.writer)

    def _may_take_exact(self, shard: Shard) -> bool:
        """Return whether the node already votes in a shard that it joined.

        It knows the earlier locks then, and can treat a reported entry like a late commit.
        """
        instances = self.node.slots.instances
        return shard.number in self._reported and instances is not None and not instances.is_unsure(shard.number)

    def _recover(self, slot: bytes, reports: list[EntryReport], now_us: int) -> None:
        node = self.node
        is_primary = node.configuration.is_primary(slot)
        if slot in node.slots.current and not is_primary:
            return
        found = [report.entries[slot] for report in reports if slot in report.entries]
        if is_primary:
            self._recover_primary(found, now_us)
            return
        if not found:
            return
        header, entry = max(found, key=lambda pair: pair[0].stamp + pair[0].digest)
        if (others := self._without_hearsay([(header, entry)], reports)) is not reports:
            self._recover(slot, others, now_us)
            return
        if entry.certificate.ballot and self._is_orphan(entry):
            return  # Reports share the first certificate that arrived, so nobody vouches for its ballot.
        if not self._may_take(header, now_us):
            return  # The next-highest entry is no substitute: it may be older than a completed write.
        if self._is_doubtful(slot, header.time_us, reports):
            self._skip(slot, reports)
            return
        if node.slots.store_reported(slot, held_of(node, header, entry), now_us):
            node.slots.settle_promises(slot, header.stamp)
            if node.slots.instances is not None and node.slots.instances.of(slot):
                node.slots.instances.stored(slot, header.stamp, entry.certificate.ballot)
            self.recovered_count += 1

    def _skip(self, slot: bytes, reports: list[EntryReport]) -> None:
        """Strand a key that f+1 `reports` show, if the other reports did not count for it (§8, rule 12)."""
        slots, count = self.node.slots, sum(slot in report.entries for report in reports)
        if self._asked.f < count <= len(reports) < self._q and not self._asked.is_exact(slot):
            slots.floors.strand(slots.shard(slot), slot, slots.floor_of(slot))

    def _recover_primary(self, found: list[tuple[Header, Entry]], now_us: int) -> None:
        """Store the highest of the entries that the rules of mode primary accept (§10).

        Floors do not count in this mode, so the node may have stored an older entry since its start.
        """
        node = self.node
        for header, entry in sorted(found, key=lambda pair: pair[0].stamp + pair[0].digest, reverse=True):
            held = held_of(node, header, entry)
            code = commit.store(node, header, held, now_us)
            if code == m.REVOKED and self._is_vouched_for(header, found):
                code = primary.keep(node, header, held, now_us)
            if code == m.OK:
                self.recovered_count += 1
                return

    def _is_vouched_for(self, header: Header, found: list[tuple[Header, Entry]]) -> bool:
        """Return whether a correct reporter holds `header`, which was therefore written while its writer could."""
        count = sum(other.digest == header.digest for other, _ in found)
        return count > self._asked.f and not self.node.configuration.is_revoked(header.writer)

    def _is_doubtful(self, slot: bytes, time_us: int, reports: list[EntryReport]) -> bool:
        """Return whether the slot may have had an entry after `time_us` that no report shows."""
        shard = self.node.slots.shard(slot)
        if time_us < self._since_us(shard) or time_us <= shard.slot_floors.get(slot, 0):
            return True
        # Any q reports are enough, so reports whose floor causes doubt may be left out.
        return len(reports) - _doubts_count(slot, time_us, reports) < self._q

    def _recover_key(self, base_slot: bytes, fields: list[bytes], reports: list[EntryReport], now_us: int) -> None:
        """Store the highest base of a key, and the highest entry of each field in its generation.

        The key is stored completely or not at all. A node that reports a generation must have every field that it
        confirmed.
        """
        node, slots = self.node, self.node.slots
        is_revoked = node.configuration.is_revoked
        if base_slot in slots.current:
            return
        reports = [each for each in reports if base_slot not in each.broken and base_slot not in each.crowded]
        bases = [report.entries.get(base_slot) for report in reports]
        if not any(bases):
            return
        header, entry = max((found for found in bases if found is not None), key=lambda pair: rank_of(pair[0].raw))
        generation = generation_of(header.raw)
        chosen: list[tuple[Header, Entry]] = [(header, entry)]
        for slot in fields:
            here = [report.entries[slot] for report in reports if slot in report.entries]
            here = [pair for pair in here if generation_of(pair[0].raw) == generation]
            if here:
                chosen.append(max(here, key=lambda pair: pair[0].stamp))
        kind = slots.type_of(base_slot)
        assert kind is not None
        checkpoints = [pair for pair in chosen if is_checkpoint_slot(pair[0].slot)]
        if (others := self._without_hearsay(checkpoints, reports)) is not reports:
            self._recover_key(base_slot, fields, others, now_us)  # A forged checkpoint must make nothing void.
            return
        chosen = [chosen[0], *_without_void(kind, chosen[1:])]
        gone: list[Header] = []
        if kind.replaces:
            # One peer may report a field that another peer's field replaces. As in a commit, the replaced field only
            # raises the barrier. A node that kept both would differ from all other nodes for ever.
            left = {*kind.standing(header.raw for header, _ in chosen[1:]), chosen[0][0].raw}
            gone = [header for header, _ in chosen if header.raw not in left]
            chosen = [pair for pair in chosen if pair[0].raw in left]
        if (others := self._without_hearsay(chosen, reports)) is not reports:
            self._recover_key(base_slot, fields, others, now_us)
            return
        if not self._may_take(header, now_us):
            return
        if self._is_doubtful(base_slot, stamp_time(generation), reports):
            self._skip(base_slot, reports)
            return
        writers = [writer for _, entry in chosen for writer in writers_of(entry.header, entry.salted)]
        if any(map(is_revoked, [*writers, *(each.writer for each in gone)])):
            return
        for header, entry in chosen:
            if not slots.store_reported(header.slot, held_of(node, header, entry), now_us):
                if base_slot in slots.current:
                    slots.drop(base_slot)
                return
            slots.settle_promises(header.slot, header.stamp, rank_of(header.raw))
        for header in gone:
            slots.keys[base_slot].raise_barrier(header.time_us)
            slots.settle_promises(header.slot, header.stamp, rank_of(header.raw))
        slots.note_waste(base_slot)
        self.recovered_count += 1


def _doubts_count(slot: bytes, time_us: int, reports: list[EntryReport]) -> int:
    return sum(slot not in report.entries and report.floor_of(slot) >= time_us for report in reports)


def _without_void(kind: FieldType, fields: list[tuple[Header, Entry]]) -> list[tuple[Header, Entry]]:
    """Return `fields` without those that a checkpoint among them makes void."""
    for header, entry in fields:
        if is_checkpoint_slot(header.slot):
            checkpoint = Checkpoint(entry.salted)
            return [pair for pair in fields if pair[0] is header or not kind.is_void(checkpoint, pair[0].raw)]
    return fields
