"""Lets all nodes compute the same summary of a set, map or counter, although clients keep writing to it.

The summary (*checkpoint*) replaces dead entries, and describes the key as of a past time, the *cut*. Later writes may
have replaced entries that the key had at the cut. So `CheckpointState` remembers recently replaced entries. It also
holds the checkpoint that the node has signed. `Rounds` derives from the time which node may propose a checkpoint, and
for which cut (§6, checkpoints).
"""

from typing import Final
from zlib import crc32

from quorumcache.core.config import Configuration
from quorumcache.core.model import header_time
from quorumcache.core.node.store.fields.large_checkpoints import CheckpointDraft, Sweep
from quorumcache.core.types.checkpoints import Checkpoint, is_checkpoint, is_checkpoint_slot

#: The most bytes of replaced headers that a node remembers for one key.
PAST_BYTES_MAX: Final = 32 << 20
#: A proposer gets this many first checkpoints of keys without waste, and one more after each pause.
NEEDLESS_MAX: Final = 16
NEEDLESS_PAUSE_US: Final = 600_000_000


class Rounds:
    """Divides time into rounds of `length_us`. In each, one node may propose a checkpoint of a key."""

    def __init__(self, configuration: Configuration) -> None:
        self._configuration = configuration
        self.length_us = max(configuration.max_skew_us, configuration.op_time_us // 4)
        #: Proposer -> when it has its whole allowance of needless checkpoints again.
        self._rested_us: dict[bytes, int] = {}

    def spend_needless(self, proposer: bytes, now_us: int) -> bool:
        """Count a checkpoint that only adds bytes. Return False instead if `proposer` has had too many."""
        rested_us = max(self._rested_us.get(proposer, 0), now_us) + NEEDLESS_PAUSE_US
        if is_allowed := rested_us <= now_us + NEEDLESS_MAX * NEEDLESS_PAUSE_US:
            self._rested_us[proposer] = rested_us
        return is_allowed

    def start_us(self, time_us: int) -> int:
        """Return when the round of `time_us` began."""
        return time_us - time_us % self.length_us

    def cut_us(self, round_us: int) -> int:
        """Return the cut of a round. All writes up to it have ended before any correct node grants in the round."""
        return self.start_us(round_us - self._configuration.op_time_us - 3 * self._configuration.max_skew_us)

    def proposer(self, base_slot: bytes, round_us: int) -> bytes:
        """Return the public key of the node whose turn it is."""
        members = self._configuration.group_of(base_slot).members
        return self._configuration.nodes[members[(round_us // self.length_us + crc32(base_slot)) % len(members)]].key


class CheckpointState:
    """The recent past of one generation of a key, and the node's open grant for its checkpoint."""

    __slots__ = ("_past_bytes", "drafts", "due_us", "examined_us", "granted", "is_unsure", "past", "since_us", "sweep")

    def __init__(self, since_us: int) -> None:
        #: With the key's fields, `past` shows the key as of each cut from this time on.
        self.since_us = since_us
        #: The header of a replaced entry -> the time of its replacement.
        self.past: dict[bytes, int] = {}
        self._past_bytes = 0
        #: Cuts before this time would free too little.
        self.due_us = 0
        #: The last round whose proposal the node has examined.
        self.examined_us = 0
        #: The last checkpoint that the node has granted, until it stores that or a later one.
        self.granted: Checkpoint | None = None
        #: True if the node may hold an entry that a checkpoint with its grant would wipe out.
        self.is_unsure = False
        #: Cut -> the checkpoint that the node is computing in pieces, if the key is large.
        self.drafts: dict[int, CheckpointDraft] = {}
        #: Set while the key may still have fields that its checkpoint makes void.
        self.sweep: Sweep | None = None

    @property
    def awaits_checkpoint(self) -> bool:
        """Whether a checkpoint with the node's grant may still come."""
        return self.granted is not None or self.is_unsure

    def note_stored(self, raw: bytes) -> None:
        """Keep the drafts true after the key has got the entry `raw`."""
        if self.drafts and is_checkpoint(raw):
            self.drafts.clear()
        for draft in self.drafts.values():
            draft.add(raw)

    def note_removed(self, slot: bytes) -> None:
        """End the work that the removal of the entry in `slot` makes wrong."""
        self.drafts.clear()
        if self.sweep is not None and is_checkpoint_slot(slot):
            self.sweep = None

    def note_replaced(self, raw: bytes, at_us: int, rounds: Rounds) -> None:
        """Remember the header `raw`, if a cut lies between it and its replacement at `at_us`."""
        self.note_stored(raw)
        was_current_at_cut = at_us > self.since_us and header_time(raw) <= rounds.start_us(at_us - 1)
        if was_current_at_cut and raw not in self.past:
            self.past[raw] = at_us
            self._past_bytes += len(raw)
            if self._past_bytes > PAST_BYTES_MAX:
                self.forget_until(max(self.past.values()))

    def forget_until(self, time_us: int) -> None:
        """Give up the cuts before `time_us`."""
        if time_us > self.since_us:
            self.since_us = time_us
            self.past = {raw: at_us for raw, at_us in self.past.items() if at_us > time_us}
            self._past_bytes = sum(map(len, self.past))
