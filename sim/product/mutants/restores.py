"""Deliberate bugs (mutants) that test the simulator's check of a restore that is killed and repeated."""

from functools import partial
from typing import Any, Final

from quorumcache.core.node.handlers import conditions
from quorumcache.core.types.counter import Counter
from quorumcache.core.types.siblings import Siblings
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_add: Final = partial(add, workload="whole", admin_command="backup")


@_add("backups: a repeated restore sets a counter to the backup's sum")
def _restore_compares_sums(patches: Patches) -> None:
    writes_for = Counter.writes_for

    def write_difference(self: Counter, value: int, present: Any, own_field: Any) -> Any:
        left = value - self.value_of(present)
        return writes_for(self, left, (), lambda size: own_field(size)[:32] + len(present).to_bytes(8))

    patches.set(Counter, "writes_for", write_difference)


@_add("backups: a repeated restore writes the siblings again that a program has replaced")
def _restore_revives_siblings(patches: Patches) -> None:
    patches.wrap(Siblings, "writes_for", lambda writes: lambda self, value, present, own: writes(self, value, (), own))


@_add("3b, names 1: nodes grant a restore a name that a program has written")
def _restore_replaces_name(patches: Patches) -> None:
    patches.set(conditions, "is_unwritten", lambda slots, header, since_us: True)
