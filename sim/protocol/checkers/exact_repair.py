"""Checks the repair of exact slots (§17, obsolete entries): it loses nothing, and leaves nothing behind."""

from collections.abc import Iterator

from quorumcache.core import messages as m
from quorumcache.core.model import (
    digest_of,
    header_expires_at,
    header_is_delete,
    header_slot,
    header_writer,
)
from quorumcache.core.node.store.records import StoredEntry
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View
from sim.protocol.checkers.blocked import excuse_for_damage
from sim.protocol.world.nodes import NodeProcess
from sim.protocol.world.reformed import is_honest


def _is_live(header: bytes, view: View) -> bool:
    """Return whether no correct node can regard the entry of `header` as deleted, expired or revoked."""
    if view.configuration.is_revoked(header_writer(header)):
        return False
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
        self._seen: dict[
            tuple[int, bytes], tuple[int, StoredEntry]
        ] = {}  # (node, slot) -> its `lost_count`, and its entry
        self._highest: dict[tuple[int, bytes, int], bytes] = {}  # (node, slot, `lost_count`) -> stamp
        self._slots: dict[bytes, None] = {}
        self._writers: dict[bytes, set[bytes]] = {}  # slot -> the writers of its granted headers

    def balloted(self, node: NodeProcess, request: m.Vote | m.Lock, reply: m.BallotReply) -> None:
        """Note the writer of a header that may be decided."""
        if isinstance(request, m.Lock) and not reply.code:
            slot = header_slot(request.header)
            self._writers.setdefault(slot, set()).add(header_writer(request.header))

    def ended(self, op: Op) -> None:
        """Note the operation's entry, and look at all nodes."""
        self._slots[op.slot] = None
        if op.outcome == OK:
            self._told.add(digest_of(op.fields[0][0]))
        self.healed()

    def healed(self) -> None:
        """Compare each correct node's entries with those that it had at the last look."""
        nodes = [process for process in self.view.nodes if not (process.is_byzantine or process.down)]
        for slot in self._slots:
            if any(map(self._loses_exact_entries, self._writers.get(slot, ()))):
                self.leave_out("exact keys of a writer that is revoked for old versions")
                continue
            for process in nodes:
                self._look(process, slot)

    def _look(self, process: NodeProcess, slot: bytes) -> None:
        stored = process.node.slots.current.get(slot)
        if stored is not None:
            self._seen[process.number, slot] = process.lost_count, stored
            place = process.number, slot, process.lost_count
            highest = self._highest[place] = max(self._highest.get(place, b""), stored.stamp)
            if stored.stamp < highest and self.view.exact_losses.is_accepted(slot):
                self.leave_out("old entries that an accepted loss brought back")
            elif stored.stamp < highest:
                self.fail(f"node {process.number} took an entry of {slot[-8:]!r} that is older than one that it had")
            return
        lost_count, before = self._seen.pop((process.number, slot), (0, None))
        if before is None or lost_count != process.lost_count or before.digest not in self._told:
            return
        if not process.serves(slot):
            return  # The node has left the group, and handed the entry over.
        if slot in self.view.exact_history.forfeited:
            self.leave_out("exact keys that more than f faulty nodes have lost")
        elif _is_live(before.header, self.view) and self.view.exact_history.is_latest(slot, before):
            self.fail(f"node {process.number} dropped the live entry of {slot[-8:]!r}")


def leftovers(view: View) -> Iterator[tuple[str, str]]:
    """Yield a text for each live exact entry that only some nodes have, and its excuse or an empty string."""
    configuration = view.configuration
    slots = {slot for process in view.nodes for slot in process.node.slots.current if configuration.is_exact(slot)}
    for slot in sorted(slots):
        stores = [view.node_at(index).node.slots for index in configuration.group_of(slot).members]
        stored = [each for store in stores if (each := store.current.get(slot)) is not None]
        live = [each for each in stored if _is_live(each.header, view)]
        if not live or len(stored) == len(stores):
            continue
        instances = [store.instances for store in stores if store.instances.prefixes]
        is_split = len(stored) > configuration.f < len(stores) - len(stored)
        if is_split or any(each.is_silent(slot) for each in instances):
            yield (
                f"{len(stored)} nodes have an entry of {slot[-8:]!r}, and no others take it",
                excuse_for_damage(view, slot),
            )
        elif len(stored) == len(live) <= configuration.f:
            yield f"{len(live)} nodes keep an entry of {slot[-8:]!r} that all others have forgotten", ""
        elif len(live) >= configuration.q:
            is_refused = view.room.was_refused(slot, max(each.time_us for each in live) - 2 * view.max_skew_us)
            excuse = "missed exact entries of nodes without room" if is_refused else ""
            yield f"a node lacks the entry of {slot[-8:]!r}, although q others have it", excuse


class NoLeftovers(Checker):
    """After the faults, all nodes have the same live entry in each exact slot, or none. So any f of them may fail.

    Repair needs the answers of all nodes. So the check waits until all Byzantine nodes have turned honest.
    """

    name = "no leftovers"
    needs = ("outage",)
    about = "exact"

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        return super().excuse if all(map(is_honest, self.view.nodes)) else "a node lies until the end"

    def healed(self) -> None:
        """Compare the nodes of each group, unless one of them still lies."""
        if self.applies and all(map(is_honest, self.view.nodes)):
            for text, excuse in leftovers(self.view):
                if not excuse:
                    self.fail(text)
                    return
                self.leave_out(excuse)

    def reformed(self) -> None:
        """Compare the nodes of each group."""
        self.healed()
