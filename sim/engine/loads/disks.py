"""The feature "disk": the disks of correct nodes refuse writes for a while, or when the next epoch begins."""

from __future__ import annotations

from typing import Final

from sim.engine.loads.base import Load, Program

_DISK_FAULTS: Final = 6


class DiskLoad(Load):
    """A node undoes what it could not store. The checkers then find any promise that it has broken."""

    def begin(self) -> None:
        """See `Load.begin`."""
        cluster = self.cluster
        self._correct = [node for node in cluster.nodes if not node.is_byzantine]
        if self._correct:
            self.repeat(_DISK_FAULTS, self._refuse)
        if self._correct and cluster.epochs is not None:
            self.draw.choice(self._correct).state.refuses_move = True

    def _refuse(self) -> Program[None]:
        cluster, node = self.cluster, self.draw.choice(self._correct)
        length_us = self.draw.randrange(cluster.op_time_us)
        cluster.record.faults.append((cluster.now_us, "disk", node.number, f"for {length_us / 1000:.1f} ms"))
        node.refuses_writes = True
        yield self.sleep(length_us)
        node.thaw()
