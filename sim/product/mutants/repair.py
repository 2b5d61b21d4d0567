"""Deliberate bugs (mutants) with which repair fetches too much, or never rests. Scripted tests catch them."""

from quorumcache.core import messages as m
from quorumcache.core.node.store.unstored import Unstored
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.core.node.upkeep.rests import Rests
from quorumcache.core.node.upkeep.shard_reports import ReportCollector
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("8, rule 8: a node asks at once for each bucket that a peer names", workload="whole", lasting_fault="lying")
def _buckets_bypass_window(patches: Patches) -> None:
    def ask_for_all(self: AntiEntropy, slot: bytes, buckets: bytes) -> None:
        for number in buckets[::33]:
            self._ask(m.Fields(self._new_id(), self.node.configuration.digest, slot, bytes((number,)), b"", b""))

    patches.set(AntiEntropy, "_want_buckets", ask_for_all)


@add("8, rule 8: all peers wait for the debt of one", workload="whole", lasting_fault="lying")
def _debt_delays_all_peers(patches: Patches) -> None:
    patches.set(AntiEntropy, "_charge", lambda self, peer, now_us: None)


@add("7, recovery 9: a node fetches reports although too few peers run", workload="whole", lasting_fault="dead")
def _reports_without_quorum(patches: Patches) -> None:
    patches.set(ReportCollector, "_lacks_peers", lambda self, active: False)


@add("7, recovery 10: useless reports are fetched again at once", workload="whole", lasting_fault="lying")
def _reports_never_rest(patches: Patches) -> None:
    patches.set(Rests, "note_useless", lambda self, shard, now_us: None)


@add("7, recovery 10: a shard goes on resting although its exact entry fits", workload="whole")
def _rest_outlasts_lack_of_room(patches: Patches) -> None:
    patches.set(ExactRecovery, "_note_unfit", lambda self, header, now_us: None)


@add("8, rule 16: a node keeps fetching entries that find no room", workload="whole")
def _unstored_fetched_again(patches: Patches) -> None:
    patches.set(Unstored, "note", lambda self, header, now_us: None)
