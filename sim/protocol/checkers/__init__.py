"""All checkers of the simulator. Each checks one property of a run, and has its own file."""

from typing import Final

from sim.protocol.checkers.ballots import NoForgedBallots
from sim.protocol.checkers.base import Checker, View
from sim.protocol.checkers.causality import Causality
from sim.protocol.checkers.confirmed import Confirmed
from sim.protocol.checkers.convergence import Convergence
from sim.protocol.checkers.durability import Durability
from sim.protocol.checkers.evidence import NoFalseAccusation
from sim.protocol.checkers.exact_repair import LiveEntriesStay, NoLeftovers
from sim.protocol.checkers.exactness import Exactness
from sim.protocol.checkers.field_convergence import ConvergedKeys
from sim.protocol.checkers.field_durability import DurableKeys
from sim.protocol.checkers.field_ends import EndedGenerations
from sim.protocol.checkers.field_freshness import FreshKeys
from sim.protocol.checkers.field_integrity import WholeKeys
from sim.protocol.checkers.field_values import Counters, HonestVectors, ShownSiblings
from sim.protocol.checkers.floors import Floors
from sim.protocol.checkers.freshness import Freshness
from sim.protocol.checkers.integrity import Integrity
from sim.protocol.checkers.linearizability import Linearizability
from sim.protocol.checkers.liveness import Liveness
from sim.protocol.checkers.node_convergence import NodeConvergence
from sim.protocol.checkers.of_loads import OF_LOADS
from sim.protocol.checkers.one_epoch import OneEpoch
from sim.protocol.checkers.primary_convergence import PrimaryConvergence
from sim.protocol.checkers.primary_durability import PrimaryDurability
from sim.protocol.checkers.primary_forwarding import Forwarded
from sim.protocol.checkers.primary_freshness import PrimaryFreshness
from sim.protocol.checkers.primary_integrity import PrimaryIntegrity
from sim.protocol.checkers.primary_liveness import PrimaryLiveness
from sim.protocol.checkers.provable_entries import ProvableEntries
from sim.protocol.checkers.reported_by_nodes import Invariants, LastEpoch, Listings, Progress
from sim.protocol.checkers.revocation import Revocation
from sim.protocol.checkers.rolling_restart import Lasting, LastingKeys
from sim.protocol.checkers.serializability import Serializability
from sim.protocol.checkers.signatures import NoProofPossible
from sim.protocol.checkers.stamps import OneValuePerStamp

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
    EndedGenerations,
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
