"""The feature "disk": the disks of correct nodes refuse writes for a while, or when the next epoch begins."""

from typing import Final

from sim.protocol.engine.loads.base import Load, Program

_DISK_FAULTS: Final = 6
_REAPED_MAX: Final = 16


class DiskLoad(Load):
    """A node undoes what it could not store. The checkers then find any promise that it has broken."""

    def begin(self) -> None:
        """See `Load.begin`."""
        cluster = self.cluster
        self._correct = [node for node in cluster.nodes if not node.is_byzantine]
        #: A node with a full disk reaps without catching up first.
        self._is_full = self.draw.random() < 0.5
        if self._correct:
            self.repeat(_DISK_FAULTS, self._refuse)

    def _refuse(self) -> Program[None]:
        cluster = self.cluster
        node = self.draw.choice(self._correct)
        length_us = self.draw.randrange(cluster.op_time_us)
        row = (cluster.now_us, "disk", node.number, f"for {length_us / 1000:.1f} ms")
        cluster.record.lasting_fault(row, cluster.now_us + length_us)
        node.refuses_writes = node.state.refuses_move = True
        yield self.sleep(length_us)
        node.thaw()
        if self._is_full and node.membership is not None and node.membership.is_serving:
            with cluster.room.noting_drops(node.node.slots):
                node.node.slots.reaper.reap_for_room(node.clock.read_us(), _REAPED_MAX)
            node.store()
