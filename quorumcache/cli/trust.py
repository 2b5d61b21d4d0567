"""Says which configurations a proof or an evidence file may come from."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import TypedDict


class ProofTrust(TypedDict, total=False):
    """The keyword arguments of `check_proof` and `check_evidence`."""

    trusted_admins: Collection[bytes]
    admins_needed: int
    trusted: Collection[bytes]
    cluster_id: str


def trust_of(cluster: Path | None) -> ProofTrust:
    """Trust the administrators and the earlier epochs of a cluster file. Without a file, accept any configuration."""
    from quorumcache.files.founding import cluster_file_of, read_cluster_file
    from quorumcache.files.signing import history_beside

    if cluster is None:
        return {}
    own = read_cluster_file(cluster).configuration
    earlier = [signed.configuration.digest for signed in history_beside(cluster_file_of(cluster))]
    return {
        "trusted_admins": own.admins,
        "admins_needed": own.admins_needed,
        "trusted": [own.digest, *earlier],
        "cluster_id": own.cluster_id,
    }
