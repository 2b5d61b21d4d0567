"""Mutants of listings (§4, scan)."""

from typing import Any

from quorumcache.core.client.listing import ScanPart
from quorumcache.core.client.outcome import Listed
from quorumcache.core.client.tally import WON
from quorumcache.core.node.store.index import SlotIndex
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("4, scan 3: a key on which fewer than q nodes agree is read before it is listed", liars=1)
def _listing_believes_anyone(patches: Patches) -> None:
    @patches.around(ScanPart, "_finish")
    def mutant(finish: Any, self: ScanPart, outcome: Any) -> None:
        finish(self, Listed(outcome.keys, [], outcome.stop) if isinstance(outcome, Listed) else outcome)


@add("4, scan 3: a key on which fewer than q nodes agree may still exist", liars=1)
def _listing_drops_doubtful(patches: Patches) -> None:
    @patches.around(ScanPart, "_finish")
    def mutant(finish: Any, self: ScanPart, outcome: Any) -> None:
        if isinstance(outcome, Listed):
            keys = [key for place, key in enumerate(outcome.keys) if place not in outcome.doubtful]
            outcome = Listed(keys, [], outcome.stop)
        finish(self, outcome)


@add("4, scan 2: a listing merges the lists of q nodes, and does not trust a single one", liars=1)
def _listing_of_one_node(patches: Patches) -> None:
    @patches.around(ScanPart, "receive")
    def mutant(receive: Any, self: ScanPart, request_id: int, node: int, reply: Any, now_us: int) -> None:
        receive(self, request_id, node, reply, now_us)
        if not self.finished and self._tally.result() == WON and node in self._tally.answers:
            self._finish(Listed(list(reply.keys), list(range(len(reply.keys))), reply.stop))


@add("4, scan: the index of a shard finds all keys with a prefix")
def _listing_misses_last_match(patches: Patches) -> None:
    patches.wrap(SlotIndex, "starting_with", lambda real: lambda self, head, prefix: real(self, head, prefix)[:-1])
