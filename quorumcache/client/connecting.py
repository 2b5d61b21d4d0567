"""Makes the connection of a client from its arguments: to the nodes, or to an agent."""

from __future__ import annotations

import os
import time
from pathlib import Path

from quorumcache.core.config import SignedConfiguration
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.values.keyring import Keyring
from quorumcache.driver.worker.address import AgentAddress
from quorumcache.driver.worker.engine import AgentConnection, WorkerEngine
from quorumcache.driver.worker.keyring import AgentKeyring
from quorumcache.driver.worker.view import AgentView
from quorumcache.errors import ConfigurationError, Misuse
from quorumcache.files.founding import cluster_file_of, read_cluster_file
from quorumcache.wire.keys import SigningKey, verify


def load_cluster(
    cluster: str | os.PathLike[str] | SignedConfiguration | None,
) -> tuple[SignedConfiguration, Path | None]:
    """Return the signed configuration from a cluster's file or directory, or the given one, and its file.

    Raises ConfigurationError if it cannot be read, has expired, or if too few administrators signed it.
    """
    if cluster is None:
        raise Misuse("which cluster? Give the client its directory or file, or the socket of an agent as agent=")
    if isinstance(cluster, SignedConfiguration):
        cluster.verify(verify)
        signed, file = cluster, None
    else:
        signed, file = read_cluster_file(Path(cluster)), cluster_file_of(Path(cluster))
    configuration = signed.configuration
    until_s = configuration.valid_until_us // 1_000_000
    if until_s and time.time() >= until_s:
        raise ConfigurationError(
            f"the configuration of epoch {configuration.epoch} of cluster {configuration.cluster_id} was good "
            f"until {time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(until_s))} UTC: its keys may have been "
            "stolen since. Get a newer cluster file from its administrators"
        )
    return signed, file


def to_nodes(
    signed: SignedConfiguration,
    file: Path | None,
    key: SigningKey | None,
    limits: tuple[float, int],
    *,
    compress: bool,
    verifies: bool,
) -> Connection:
    """Return a connection with its own sessions. `limits` are the arguments of `Connection`."""
    # A worker must not load the network code.
    from quorumcache.driver.runtime.engine import Engine
    from quorumcache.driver.runtime.node_connection import NodeConnection

    return NodeConnection(Engine(signed, key, compress=compress, cluster_file=file, verifies=verifies), *limits)


def to_agent(agent: str | os.PathLike[str], limits: tuple[float, int], *, verifies: bool) -> tuple[Connection, Keyring]:
    """Return a connection to an agent, and its data keys."""
    view = AgentView(agent if isinstance(agent, AgentAddress) else AgentAddress(agent), verifies)
    return AgentConnection(WorkerEngine(view), *limits), AgentKeyring(view)
