"""Scripted answers of Byzantine nodes about one slot. The scripts in sim/protocol/scripts/ use them.

While a script is active, the Byzantine nodes grant every prepare of the slot and answer OK to every commit. Readers and
recovering nodes see the entry that the script sets, or nothing. Requests about other slots get the usual answers.
"""

from typing import Final

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.model import ABSENT_DIGEST, Entry, digest_of, header_slot
from quorumcache.core.types.base import base_slot_of
from sim.protocol.adversary.shared_knowledge import granted_in_full
from sim.protocol.world.nodes import NodeProcess

#: The name under which `run.lies` lists scripted answers.
SCRIPTED: Final = "scripted"


def _with_lock(item: m.ExactHeld, lock: m.Locked) -> m.ExactHeld:
    is_its_slot = item.entry is not None and header_slot(item.entry.header) == header_slot(lock.header)
    return m.ExactHeld(item.entry, lock) if is_its_slot else item


class Role:
    """The Byzantine nodes' script for `slot`.

    `shown` is the entry for readers, `reported` the entry for recovering nodes. None means absent.
    Reports name the floor `floor_us`, and reads `shown_floor_us`. Lists of the shard have `reported` too.
    """

    def __init__(self, slot: bytes) -> None:
        self.slot = slot
        self.shown: Entry | None = None
        self.reported: Entry | None = None
        #: Reports of exact keys show this lock beside the entry of its slot.
        self.lock: m.Locked | None = None
        self.floor_us = self.shown_floor_us = 0

    def concerns(self, node: NodeProcess, request: m.Request) -> bool:
        """Return whether the script has an answer to `request`."""
        slot = self.slot
        if isinstance(request, (m.Read, m.ReadFull)):
            return slot in request.slots
        if isinstance(request, m.Report | m.ShardList):
            return node.configuration.shard_of(slot) == request.shard
        if isinstance(request, m.Prepare):
            return any(header_slot(header) == slot for header in request.headers)
        if isinstance(request, m.Commit):
            return any(header_slot(item.header) == slot for bundle in request.bundles for item in bundle.items)
        return isinstance(request, m.ShardSums) or (isinstance(request, m.ExactReport) and self.lock is not None)

    def answer(self, node: NodeProcess, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
        """Return the scripted reply to `request`, based on the `honest` one. `source` is not used."""
        slot = self.slot
        shown = self.shown
        if isinstance(request, m.Prepare) and isinstance(honest, m.PrepareReply):
            return granted_in_full(node.key, request, honest.clock_us)
        if isinstance(honest, m.CommitReply):
            return m.CommitReply(request.id, honest.clock_us, bytes([m.OK]) * len(honest.codes), [])
        if isinstance(request, m.Read) and isinstance(honest, m.ReadReply):
            i = request.slots.index(slot)
            digest = ABSENT_DIGEST if shown is None else digest_of(shown.header)
            digests = honest.digests[: 32 * i] + digest + honest.digests[32 * (i + 1) :]
            values = list(honest.values)
            if request.values_from <= i < request.values_to:
                at = 2 * (i - request.values_from)
                values[at : at + 2] = [b"", b""] if shown is None else [shown.header, shown.salted]
            return m.ReadReply(request.id, honest.clock_us, digests, values)
        if isinstance(request, m.ReadFull) and isinstance(honest, m.ReadFullReply):
            # The base of a key is shown without fields, because the true fields may be of another generation.
            pairs = zip(request.slots, honest.answers, strict=True)
            answers = [m.FullAnswer(None, 0) if base_slot_of(each) == slot else answer for each, answer in pairs]
            answers[request.slots.index(slot)] = m.FullAnswer(shown, self.shown_floor_us)
            return m.ReadFullReply(request.id, honest.clock_us, answers)
        if isinstance(request, m.Report) and isinstance(honest, m.ReportReply):
            entries = {header_slot(entry.header): entry for entry in honest.entries}
            entries.pop(slot, None)
            if self.reported is not None and slot > request.after:
                entries[slot] = self.reported
            page = [entries[each] for each in sorted(entries)]
            return m.ReportReply(request.id, honest.clock_us, self.floor_us, page, honest.more)
        if isinstance(honest, m.ExactReportReply) and self.lock is not None:
            return replace(honest, items=[_with_lock(item, self.lock) for item in honest.items])
        if isinstance(honest, m.ShardSumsReply):  # Differing sums make the peer ask for the lists.
            return m.ShardSumsReply(request.id, honest.clock_us, b"?" * len(honest.sums))
        if isinstance(honest, m.ShardListReply):
            items = [item for item in honest.items if item.slot != slot]
            if self.reported is not None:
                items.append(m.Named(slot, digest_of(self.reported.header), self.reported.time_us))
            return m.ShardListReply(request.id, honest.clock_us, sorted(items, key=lambda x: x.slot), honest.more)
        return honest
