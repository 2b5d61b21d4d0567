"""Decides which entries the reports of peers prove, for registers and keys with fields (§7). It changes nothing."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from quorumcache.core.model import DELETE, Entry, Header, stamp_time
from quorumcache.core.node.upkeep.shard_reports import PeerReport
from quorumcache.core.types.base import FieldType, base_slot_of, generation_of, rank_of
from quorumcache.core.types.checkpoints import (
    Checkpoint,
    is_checkpoint_slot,
)

Reported = tuple[Header, Entry]


class EntryReport(PeerReport):
    """The entries that one peer has reported so far."""

    def __init__(self, verified: dict[bytes, Reported]) -> None:
        super().__init__()
        #: A header's bytes -> the first verified entry with this header. All reports of a round share this table.
        self.verified = verified
        self.partial = False
        #: Keys that vanished or began again between two pages, so that the report may lack some of their fields.
        #: Also those whose pledge exceeds the peer's limit.
        self.broken: set[bytes] = set()
        #: Keys with too many siblings.
        self.crowded: set[bytes] = set()
        #: The first 8 bytes of the digests of the last key's siblings.
        self.siblings: list[bytes] = []
        self.entries: dict[bytes, Reported] = {}
        #: A reported base's slot -> the round of the peer's pledge.
        self.pledges_us: dict[bytes, int] = {}

    @property
    def is_amid_siblings(self) -> bool:
        """Whether the next page has to bring all siblings of the last key that the report lacks."""
        return self.partial and bool(self.siblings) and base_slot_of(self.after) not in self.crowded

    def pledge_us(self, base: Header) -> int:
        """Return the round of the peer's pledge in the generation of `base`, or 0."""
        round_us = self.pledges_us.get(base.slot, 0)
        is_same = round_us and generation_of(self.entries[base.slot][0].raw) == generation_of(base.raw)
        return round_us if is_same else 0

    def shows(self, header: Header) -> bool:
        """Return whether the report has the entry of `header`."""
        found = self.entries.get(header.slot)
        return found is not None and found[0].digest == header.digest


class ReportTrust(NamedTuple):
    """Up to `f` reporters may lie, and they can forge each entry that `is_orphan`."""

    f: int
    is_orphan: Callable[[Entry], bool]
    #: Whether an entry of some time and generation shows that a base, by its header, is a late end.
    outlives_end: Callable[[int, bytes, bytes], bool]


class EntryVerdict(NamedTuple):
    """The highest entries of a key, its base first, and the `reports` that count for them."""

    chosen: list[Reported]
    #: Reported siblings that chosen ones replace. As in a commit, they only raise the key's barrier.
    replaced: list[Header]
    reports: list[EntryReport]


def verdict_on_register(slot: bytes, reports: list[EntryReport], trust: ReportTrust) -> EntryVerdict | None:
    """Return the highest entry of `slot` that is no hearsay, or None."""
    found = [report.entries[slot] for report in reports if slot in report.entries]
    if not found:
        return None
    header, entry = max(found, key=lambda pair: pair[0].stamp + pair[0].digest)
    if (others := without_hearsay([(header, entry)], reports, trust)) is not reports:
        return verdict_on_register(slot, others, trust)
    # Reports share the first certificate that arrived, so nobody vouches for its ballot.
    may_have_forged_ballot = bool(entry.certificate.ballot) and trust.is_orphan(entry)
    return None if may_have_forged_ballot else EntryVerdict([(header, entry)], [], reports)


def verdict_on_key(
    kind: FieldType, base_slot: bytes, fields: list[bytes], reports: list[EntryReport], trust: ReportTrust
) -> EntryVerdict | None:
    """Return the highest base of a key, and the highest entry of each of `fields` in its generation, or None."""
    reports = [each for each in reports if base_slot not in each.broken and base_slot not in each.crowded]
    bases = [report.entries[base_slot] for report in reports if base_slot in report.entries]
    if not bases:
        return None
    base = max(bases, key=lambda pair: rank_of(pair[0].raw))
    if is_lone_late_end(base[0], [base_slot, *fields], reports, trust):
        return verdict_on_key(kind, base_slot, fields, [each for each in reports if not each.shows(base[0])], trust)
    generation = generation_of(base[0].raw)
    chosen = list[Reported]()
    for slot in fields:
        here = [report.entries[slot] for report in reports if slot in report.entries]
        here = [pair for pair in here if generation_of(pair[0].raw) == generation]
        if here:
            chosen.append(max(here, key=lambda pair: pair[0].stamp))
    checkpoints = [pair for pair in chosen if is_checkpoint_slot(pair[0].slot)]
    if (others := without_hearsay(checkpoints, reports, trust)) is not reports:
        return verdict_on_key(kind, base_slot, fields, others, trust)  # A forged checkpoint must make nothing void.
    chosen = _without_void(kind, chosen)
    replaced = []
    if kind.replaces:  # A node that kept a replaced field would differ from all other nodes for ever.
        standing = set(kind.standing(header.raw for header, _ in chosen))
        replaced = [header for header, _ in chosen if header.raw not in standing]
        chosen = [pair for pair in chosen if pair[0].raw in standing]
    if (others := without_hearsay([base, *chosen], reports, trust)) is not reports:
        return verdict_on_key(kind, base_slot, fields, others, trust)
    return EntryVerdict([base, *chosen], replaced, reports)


def is_lone_late_end(base: Header, slots: Iterable[bytes], reports: list[EntryReport], trust: ReportTrust) -> bool:
    """Return whether at most f `reports` show `base`, and another one has an entry in `slots` that outlives its end."""
    others = [each for each in reports if not each.shows(base)]
    if len(reports) - len(others) > trust.f:
        return False
    shown = (each.entries[slot][0] for slot in slots for each in others if slot in each.entries)
    return any(trust.outlives_end(header.time_us, generation_of(header.raw), base.raw) for header in shown)


def without_hearsay(chosen: Iterable[Reported], reports: list[EntryReport], trust: ReportTrust) -> list[EntryReport]:
    """Find the first orphan in `chosen` that at most f `reports` show, and return the other reports.

    If there is none, return `reports` itself. The orphan may be forged, but it may also be a complete write. So
    the node may take something older only if q other reports remain.
    """
    for header, entry in chosen:
        if trust.is_orphan(entry):
            others = [each for each in reports if not each.shows(header)]
            if len(reports) - len(others) <= trust.f:
                return others
    return reports


def doubts_count(slot: bytes, time_us: int, reports: list[EntryReport]) -> int:
    """Return how many reporters may have forgotten an entry of `slot` that is not before `time_us`."""
    return sum(slot not in report.entries and report.floor_of(slot) >= time_us for report in reports)


def pledge_for_key(verdict: EntryVerdict, q: int) -> int:
    """Return the round up to which a checkpoint of the key may be held back, or 0 (§6, checkpoints, rule 13).

    Any q reports include a correct granter, so the q lowest rounds are enough. With fewer than q reports, the node
    takes a key only after an accepted loss. A deleted key gets no checkpoint that would end a pledge.
    """
    base = verdict.chosen[0][0]
    begun_us = stamp_time(generation_of(base.raw))
    vouching = [each for each in verdict.reports if not doubts_count(base.slot, begun_us, [each])]
    rounds_us = sorted(each.pledge_us(base) for each in vouching)
    if base.kind == DELETE or len(rounds_us) < q or not rounds_us[q - 1]:
        return 0
    stored_us = max((header.time_us for header, _ in verdict.chosen if is_checkpoint_slot(header.slot)), default=0)
    return rounds_us[q - 1] if rounds_us[q - 1] > stored_us else 0


def _without_void(kind: FieldType, fields: list[Reported]) -> list[Reported]:
    """Return `fields` without those that a checkpoint among them makes void."""
    for header, entry in fields:
        if is_checkpoint_slot(header.slot):
            checkpoint = Checkpoint(entry.salted)
            return [pair for pair in fields if pair[0] is header or not kind.is_void(checkpoint, pair[0].raw)]
    return fields
