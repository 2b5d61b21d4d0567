"""Checks the repair of exact slots (protocol 17, obsolete entries): it loses nothing, and leaves nothing behind."""

from __future__ import annotations

from quorumcache.core import messages as m
from quorumcache.core.model import digest_of, header_expires_at, header_is_delete, header_slot, header_stamp
from quorumcache.core.node.store.held import Held
from sim.checkers.base import Checker, View
from sim.world.nodes import NodeProcess
from sim.world.record import OK, Op


def _is_live(header: bytes, view: View) -> bool:
    """Return whether no correct node can regard the entry of `header` as deleted or expired."""
    return not header_is_delete(header) and not 0 < header_expires_at(header) <= view.now_us + view.max_skew_us


class LiveEntriesStay(Checker):
    """A correct node keeps an entry that a client has written or read, until it expires or may have a successor.

    After it has forgotten an entry, it never takes an older one.
    """

    name = "live entries stay"
    about = "exact"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._told: set[bytes] = set()  # digests
        self._granted: dict[bytes, bytes] = {}  # slot -> the highest stamp that a correct node has granted
        self._seen: dict[tuple[int, bytes], tuple[int, Held]] = {}  # (node, slot) -> its `lost_count`, and its entry
        self._highest: dict[tuple[int, bytes, int], bytes] = {}  # (node, slot, `lost_count`) -> stamp
        self._slots: dict[bytes, None] = {}

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        return "a writer is revoked" if self.view.revoked else ""

    def balloted(self, node: NodeProcess, request: m.Vote | m.Lock, reply: m.BallotReply) -> None:
        """Note a header that may be decided."""
        if isinstance(request, m.Lock) and not reply.code:
            slot = header_slot(request.header)
            self._granted[slot] = max(self._granted.get(slot, b""), header_stamp(request.header))

    def ended(self, op: Op) -> None:
        """Note the operation's entry, and look at all nodes."""
        self._slots[op.slot] = None
        if op.outcome == OK:
            self._told.add(digest_of(op.fields[0][0]))
        self.healed()

    def healed(self) -> None:
        """Compare each correct node's entries with those that it had at the last look."""
        for process in self.view.nodes:
            if not (process.is_byzantine or process.down or self.excuse):
                for slot in self._slots:
                    self._look(process, slot)

    def _look(self, process: NodeProcess, slot: bytes) -> None:
        held = process.node.slots.current.get(slot)
        if held is not None:
            self._seen[process.number, slot] = process.lost_count, held
            place = process.number, slot, process.lost_count
            highest = self._highest[place] = max(self._highest.get(place, b""), held.stamp)
            if held.stamp < highest:
                self.fail(f"node {process.number} took an entry of {slot[-8:]!r} that is older than one that it had")
            return
        lost_count, before = self._seen.pop((process.number, slot), (0, None))
        if before is None or lost_count != process.lost_count or before.digest not in self._told:
            return
        if _is_live(before.header, self.view) and self._granted.get(slot, b"") <= before.stamp:
            self.fail(f"node {process.number} dropped the live entry of {slot[-8:]!r}")


class NoLeftovers(Checker):
    """After the faults, all nodes have the same live entry in each exact slot, or none. So any f of them may fail.

    The check needs honest nodes that keep their state. It leaves out slots that more than f nodes hold and more than f
    refuse, because a lying node could cause the same state (protocol 17, "What can block a slot").
    """

    name = "no leftovers"
    about = "exact"

    @property
    def applies(self) -> bool:
        """See `Checker.applies`."""
        return "outage" in self.view.features

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        if any(process.is_byzantine for process in self.view.nodes):
            return "a node lies"
        return "" if self.view.compares and self.view.keeps_state else "nodes evict or lose their state"

    def healed(self) -> None:
        """Compare the nodes of each group."""
        view, configuration = self.view, self.view.configuration
        if not self.applies or self.excuse:
            return
        slots = {slot for process in view.nodes for slot in process.node.slots.current if configuration.is_exact(slot)}
        for slot in sorted(slots):
            nodes = [view.node_at(index).node for index in configuration.group_of(slot).members]
            held = [each for node in nodes if (each := node.slots.current.get(slot)) is not None]
            live = [each for each in held if _is_live(each.header, view)]
            has_lock = any(node.slots.instances and node.slots.instances.get(slot).locked for node in nodes)
            if live and len(held) == len(live) <= configuration.f:
                self.fail(f"{len(live)} nodes keep an entry of {slot[-8:]!r} that all others have forgotten")
            elif configuration.q <= len(live) and len(held) < len(nodes) and not has_lock:
                self.fail(f"a node lacks the entry of {slot[-8:]!r}, although q others have it")
