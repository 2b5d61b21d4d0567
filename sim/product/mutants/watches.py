"""Deliberate bugs (mutants) of watches and mirrors."""

from contextlib import nullcontext

from quorumcache.client.mirror.follower import Follower
from quorumcache.core.client.watch.watching import Watching
from quorumcache.core.node.store.slots import Slots
from quorumcache.gateway.change_log import ChangeLog
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("4, watch 2: a miss settles a hint although a reported write was under way", workload="whole", drill="rewrite")
def _miss_follows_newer_write(patches: Patches) -> None:
    patches.set(Watching, "_may_be_written", lambda self, slot: False)


@add("4, watch 1: a recovering node announces old entries", workload="whole", focus="watches")
def _recovery_announces_old_entries(patches: Patches) -> None:
    patches.set(Slots, "hidden_if_old", lambda self, stored, now_us: nullcontext())


@add("mirrors: a mirror does not read its keys again after a gap", workload="whole", focus="watches")
def _mirror_ignores_gaps(patches: Patches) -> None:
    note_gap = Follower._note_gap
    patches.set(Follower, "_note_gap", lambda self: None if self.begun.is_set() else note_gap(self))


@add("feeds: the log of a feed leaves out deletions", workload="whole", focus="watches")
def _feed_skips_deletions(patches: Patches) -> None:
    add_change = ChangeLog.add
    patches.set(ChangeLog, "add", lambda self, key: add_change(self, key) if key in self._present else None)
