"""Stores and limits the pledges that a node takes from its peers' reports (§6, checkpoints, rule 13).

A checkpoint that others have granted may still be held back. A node that takes the key must not show an entry which
that checkpoint would undo.
"""

from collections import Counter
from collections.abc import Collection, Container, Sequence

from quorumcache.core.model import HASH_BYTES, PUT, Header, encode_header, parse_header, stamp_of
from quorumcache.core.node.state import NodeState
from quorumcache.core.node.store.fields.checkpoint_state import NEEDLESS_MAX
from quorumcache.core.node.store.records import Promise
from quorumcache.core.types.base import FieldType, checkpoint_slot
from quorumcache.core.types.checkpoints import is_checkpoint_slot


def is_needless(kind: FieldType, entries: Sequence[Header]) -> bool:
    """Return whether a key with these `entries`, its base first, has neither a checkpoint nor enough waste for one."""
    if any(is_checkpoint_slot(each.slot) for each in entries):
        return False
    return len(kind.waste_times(each.raw for each in entries[1:])) < kind.waste_min


def take_pledge(node: NodeState, base_slot: bytes, round_us: int, now_us: int) -> None:
    """Make the node unsure of a key until it stores a checkpoint of `round_us` or later.

    The pledge is a promise for a header that nobody can sign, so storage, epochs and reports treat it like a grant.
    """
    configuration = node.configuration
    # A correct granter's clock is at most max_skew ahead, and so is the round that it grants.
    stamp = stamp_of(min(round_us, now_us + 2 * configuration.max_skew_us), bytes(HASH_BYTES), 0)
    generation = node.slots.keys[base_slot].generation
    header = parse_header(encode_header(checkpoint_slot(base_slot), stamp, PUT, bytes(HASH_BYTES), 0, 0, generation))
    node.slots.add_promise(Promise(header, now_us, configuration.group_of(base_slot).id, b"", header.digest, 0))
    node.slots.track_key(base_slot).is_unsure = True


class LonePledges:
    """Counts, for each peer, the open pledges for needless checkpoints that at most f peers have reported.

    They have no proof, and peers grant only `NEEDLESS_MAX` of the checkpoints that would end them.
    """

    def __init__(self) -> None:
        #: The slot of a checkpoint -> the peer that is charged for its pledge.
        self._charged: dict[bytes, int] = {}
        self._counts = Counter[int]()

    def admit(self, slot: bytes, reporters: Collection[int], f: int) -> bool:
        """Return whether the node takes the pledge that `reporters` name for the checkpoint in `slot`, and count it."""
        if len(reporters) > f or slot in self._charged:
            return True
        peer = min(reporters, key=self._counts.__getitem__)
        if self._counts[peer] >= NEEDLESS_MAX:
            return False
        self._charged[slot] = peer
        self._counts[peer] += 1
        return True

    def keep_only(self, open_slots: Container[bytes]) -> None:
        """Stop counting the pledges that have ended."""
        for slot in [slot for slot in self._charged if slot not in open_slots]:
            self._counts[self._charged.pop(slot)] -= 1
