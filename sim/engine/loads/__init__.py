"""Loads that run beside the plan's operations, each for one feature. They check their own results."""

from __future__ import annotations

from typing import Final

from sim.engine.cluster import Cluster
from sim.engine.loads.audits import AuditLoad
from sim.engine.loads.ballast import BallastLoad
from sim.engine.loads.base import Load
from sim.engine.loads.copies import CopyLoad
from sim.engine.loads.disks import DiskLoad
from sim.engine.loads.drafts import DraftLoad
from sim.engine.loads.evictions import EvictionLoad
from sim.engine.loads.forgeries import ForgeryLoad
from sim.engine.loads.increments import IncrementLoad
from sim.engine.loads.leases import LeaseLoad
from sim.engine.loads.sessions import SessionLoad
from sim.engine.loads.tenants import TenantLoad
from sim.engine.loads.watches import WatchLoad

_LOADS: Final[dict[str, type[Load]]] = {
    "forgery": ForgeryLoad,
    "watch": WatchLoad,
    "audit": AuditLoad,
    "leases": LeaseLoad,
    "sessions": SessionLoad,
    "rights": TenantLoad,
    "drafts": DraftLoad,
    "increments": IncrementLoad,
    "evictions": EvictionLoad,
    "disk": DiskLoad,
    "copies": CopyLoad,
    "ballast": BallastLoad,
}


def start_loads(cluster: Cluster) -> list[Load]:
    """Start the loads of the run's features."""
    return [kind(cluster, feature) for feature, kind in _LOADS.items() if feature in cluster.features]
