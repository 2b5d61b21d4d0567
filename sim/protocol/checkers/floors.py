"""Checks that floors rise no further than allowed (§7). A floor that is too high keeps clients from writing.

A node only drops entries that are older than 2 max_skew, and promises that are older still. So its floor stays at least
2 max_skew behind its clock, unless the node raised the floor when it started or began an epoch. While all shards of a
node recover, the node must not drop any entry. It evicts only cold keys, if it has enough of them, and never merged
data without a quota. The check runs whenever an operation ends.
"""

from sim.base.record import Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


class Floors(Checker):
    """Checks each correct node's floor in the operation's shard."""

    name = "floors"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._restarts: dict[int, int] = {}
        self._start_us: dict[int, int] = {}
        self._gone: dict[int, int] = {}

    def ended(self, op: Op) -> None:
        """Check all correct nodes, because any operation may have made them drop something."""
        while wrong := self.view.room.wrongly_evicted:
            self.fail(f"a node evicted {wrong.pop()[-8:]!r}, which is in use")
        while wrongs := self.view.room.wrongs:
            self.fail(wrongs.pop())
        for process in self.view.nodes:
            if not process.is_byzantine and not process.down:
                self._check(process, op)

    def _check(self, process: NodeProcess, op: Op) -> None:
        skew_us = self.view.max_skew_us
        # The latest time that the node's clock can show.
        clock_us = self.view.now_us + skew_us // 2
        if process.life != self._restarts.get(process.number, 0):
            self._restarts[process.number] = process.life
            self._start_us[process.number] = clock_us + 2 * skew_us
            # The counts of evicted and reaped entries survive a change of epoch. Count only those from here on.
            self._gone[process.number] = (
                process.node.slots.evictor.evicted_count + process.node.slots.reaper.reaped_count
            )
        slots = process.node.slots
        floor_us = slots.shard(op.slot).floor_us
        most_us = max(clock_us - 2 * skew_us - 1, self._start_us.get(process.number, 0))
        if slots.instances.prefixes:
            # The recovery of exact slots sets this floor (§17, start, rule 5).
            most_us = max(most_us, clock_us - self.view.op_time_us + skew_us)
        if floor_us > most_us:
            self.fail(
                f"node {process.number} dropped an entry or promise younger than 2 max_skew: its floor minus its clock "
                f"is {(floor_us - clock_us) / 1000:+.3f} ms, after {describe(op)}"
            )
        gone = slots.evictor.evicted_count + slots.reaper.reaped_count - self._gone.get(process.number, 0)
        if gone and all(shard.recovering for shard in slots.shards):
            self.fail(f"node {process.number} evicted or reaped while all its shards recover, {describe(op)}")
