"""All checkers of the simulator. Each checks one property of a run, and has its own file."""

from __future__ import annotations

from typing import Final

from sim.checkers.ballots import NoForgedBallots
from sim.checkers.base import Checker, View
from sim.checkers.causality import Causality
from sim.checkers.confirmed import Confirmed
from sim.checkers.convergence import Convergence
from sim.checkers.durability import Durability
from sim.checkers.evidence import NoFalseAccusation
from sim.checkers.exact_repair import LiveEntriesStay, NoLeftovers
from sim.checkers.exactness import Exactness
from sim.checkers.field_convergence import ConvergedKeys
from sim.checkers.field_durability import DurableKeys
from sim.checkers.field_freshness import FreshKeys
from sim.checkers.field_integrity import WholeKeys
from sim.checkers.field_values import Counters, HonestVectors, ShownSiblings
from sim.checkers.floors import Floors
from sim.checkers.freshness import Freshness
from sim.checkers.integrity import Integrity
from sim.checkers.linearizability import Linearizability
from sim.checkers.liveness import Liveness
from sim.checkers.node_convergence import NodeConvergence
from sim.checkers.of_loads import OF_LOADS
from sim.checkers.one_epoch import OneEpoch
from sim.checkers.primary_convergence import PrimaryConvergence
from sim.checkers.primary_durability import PrimaryDurability
from sim.checkers.primary_forwarding import Forwarded
from sim.checkers.primary_freshness import PrimaryFreshness
from sim.checkers.primary_integrity import PrimaryIntegrity
from sim.checkers.primary_liveness import PrimaryLiveness
from sim.checkers.provable_entries import ProvableEntries
from sim.checkers.reported_by_nodes import Invariants, LastEpoch, Listings, Progress
from sim.checkers.revocation import Revocation
from sim.checkers.rolling_restart import Lasting, LastingKeys
from sim.checkers.serializability import Serializability
from sim.checkers.signatures import NoProofPossible
from sim.checkers.stamps import OneValuePerStamp

ALL: Final[tuple[type[Checker], ...]] = (
    Integrity,
    OneValuePerStamp,
    Freshness,
    Revocation,
    Durability,
    Floors,
    Liveness,
    Convergence,
    OneEpoch,
    NoFalseAccusation,
    NoProofPossible,
    Linearizability,
    WholeKeys,
    FreshKeys,
    DurableKeys,
    Confirmed,
    Counters,
    ShownSiblings,
    Causality,
    HonestVectors,
    ConvergedKeys,
    NodeConvergence,
    Lasting,
    LastingKeys,
    Exactness,
    LiveEntriesStay,
    NoLeftovers,
    Serializability,
    NoForgedBallots,
    ProvableEntries,
    PrimaryIntegrity,
    PrimaryDurability,
    Forwarded,
    PrimaryConvergence,
    PrimaryFreshness,
    PrimaryLiveness,
    Listings,
    LastEpoch,
    Progress,
    Invariants,
    *OF_LOADS,
)
#: The checkers for runs with more than f Byzantine nodes.
SEEN_BY_CLIENTS: Final = tuple(checker for checker in ALL if checker.seen_by_clients)

__all__ = ["ALL", "SEEN_BY_CLIENTS", "Checker", "View"]
