"""Takes orphaned entries and locks (§9, former keys) that f+1 peers hold, and late bases (§6) that q hold."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.model import Entry
from quorumcache.core.node import commit, fields
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.node.upkeep.received_entries import check_entry, held_of


def vouched_entry(header: bytes, shown: Sequence[Entry], f: int) -> Entry | None:
    """Return an entry with `header` if more than f are `shown`. Its ballot is not above that of a correct peer."""
    same = sorted((each for each in shown if each.header == header), key=lambda each: each.certificate.ballot)
    return same[-1 - f] if len(same) > f else None


def is_vouched_lock(lock: m.Locked, shown: Sequence[m.Locked], f: int) -> bool:
    """Return whether more than f of the `shown` locks have the header of `lock`, and at least its ballot."""
    return sum(each.header == lock.header and each.ballot >= lock.ballot for each in shown) > f


class Adoption(Question):
    """Asks the group for entries that a certificate alone does not prove."""

    topic = "orphan"
    is_urgent = True

    def __init__(self, node: Node, slots: list[bytes]) -> None:
        super().__init__(node, slots)
        #: The peers' entries without their values.
        self._shown = {slot: list[Entry]() for slot in slots}

    @property
    def patience_us(self) -> int:
        return self.node.configuration.op_time_us // 2

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        for slot, answer in self.full_answers(reply).items():
            if answer.entry is not None:
                self._take_entry(slot, answer.entry, now_us)

    def _take_entry(self, slot: bytes, entry: Entry, now_us: int) -> None:
        node, notes = self.node, self._shown[slot]
        header = check_entry(node, entry)
        notes.append(replace(entry, salted=b""))
        # f correct nodes may have a late base although the fields that it ends are acknowledged.
        too_few = node.configuration.q - 1 if fields.is_late_base(node, header, now_us) else node.configuration.f
        vouched = vouched_entry(entry.header, notes, too_few)
        if vouched is not None and header.slot == slot:
            commit.store(node, header, held_of(node, header, replace(vouched, salted=entry.salted)), now_us)
