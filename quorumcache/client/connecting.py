"""Makes the connection of a client from its arguments: to the nodes, or to an agent."""

import logging
import os
import re
import time
from pathlib import Path
from typing import Any, Final

from quorumcache.client.auto_agent import started_agent
from quorumcache.core.config import SignedConfiguration
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.values.keyring import secrets_of
from quorumcache.driver.worker.address import AgentAddress
from quorumcache.driver.worker.engine import WorkerEngine, open_channel
from quorumcache.driver.worker.keyring import AgentKeyring
from quorumcache.driver.worker.view import AgentView
from quorumcache.errors import ConfigurationError, KeyFileError, Misuse
from quorumcache.files.founding import cluster_file_of, read_cluster_file, writer_key_paths
from quorumcache.files.paths import expanded_path
from quorumcache.files.variables import VARIABLES as VARIABLES
from quorumcache.files.variables import VERIFY_VARIABLE, variable
from quorumcache.wire.keys import SigningKey, verify

_ADDRESS: Final = re.compile(r"\w+://.*|[^/\\]*:\d+(/\d*)?|localhost|\d+(\.\d+){3}")
_OFF: Final = ("", "0", "false", "f", "no", "n", "off")
#: The value of `agent` with which the client starts an agent itself.
AUTO: Final = "auto"
_log: Final = logging.getLogger("quorumcache.client")


def options_in_environment() -> dict[str, Any]:
    """Return the client's options that the environment sets. A socket counts only if no cluster is named."""
    given = {option: text for option, name in VARIABLES.items() if (text := variable(name))}
    if "cluster" in given and is_socket(given.get("agent")):
        del given["agent"]
    return {**given, "verify": variable(VERIFY_VARIABLE).lower() not in _OFF}


def is_socket(agent: object) -> bool:
    """Return whether the option `agent` names a socket."""
    return agent is not None and agent != AUTO


def check_agent_options(agent: object, *, has_others: bool) -> None:
    """Raise Misuse if `agent` names a socket, and the client `has_others` of the options that belong to the agent."""
    if has_others and is_socket(agent):
        raise Misuse(
            f"with an agent (from agent= or {VARIABLES['agent']}), leave out cluster, key, data_keys and compress: "
            f'they are its options. To start an agent with them, use "{AUTO}" in place of the socket'
        )


def note_unused_agent() -> None:
    """Warn if the environment names both a cluster and an agent's socket."""
    if variable(VARIABLES["cluster"]) and is_socket(variable(VARIABLES["agent"]) or None):
        _log.warning("%(agent)s is ignored, because %(cluster)s is set too. To use the agent, unset that", VARIABLES)


def from_environment(key: Any, data_keys: Any, verifies: bool) -> tuple[str, Any, Any, bool]:
    """Return the cluster of the environment, and the arguments with its values as their defaults. Raises Misuse."""
    if not variable(VARIABLES["cluster"]):
        del key, data_keys  # Keep them out of the traceback.
        raise Misuse(
            f"which cluster? Give the client its directory, or an agent's socket as agent=, or set "
            f"{VARIABLES['cluster']} or {VARIABLES['agent']}. After `quorumcache up -d mycluster`: "
            "source mycluster/env.sh"
        )
    note_unused_agent()
    given = options_in_environment()
    if "key" not in given and len(found := writer_key_paths(Path(given["cluster"]))) == 1:
        given["key"] = found[0]
    return given["cluster"], key or given.get("key"), data_keys or given.get("data_keys"), verifies or given["verify"]


def connection_for(
    cluster: str | os.PathLike[str] | SignedConfiguration | None,
    agent: str | os.PathLike[str] | None,
    key: Any,
    data_keys: Any,
    limits: tuple[float, int],
    compress: bool,
    verifies: bool,
) -> Connection:
    """Return the connection for these arguments of `Client`. Raises as `Client` does."""
    try:
        if cluster is None and agent is None and (agent := options_in_environment().get("agent")):
            verifies = verifies or options_in_environment()["verify"]
            check_agent_options(agent, has_others=compress or key is not None or data_keys is not None)
        if agent is not None and is_socket(agent):
            return to_agent(agent, limits, verifies=verifies)
        if cluster is None:
            cluster, key, data_keys, verifies = from_environment(key, data_keys, verifies)
        signed, file = load_cluster(cluster)
        has_key_function = callable(data_keys)
        writer, keyring, problem = secrets_of(key, data_keys)
    finally:
        del key, data_keys  # Keep them out of the traceback.
    if problem:
        raise KeyFileError(problem)
    address = None
    if agent is not None:
        address = started_agent(signed, file, writer, keyring, has_key_function, compress=compress, verifies=verifies)
    if address is None:
        connection = to_nodes(signed, file, writer, limits, compress=compress, verifies=verifies)
    else:
        connection = to_agent(address, limits, verifies=verifies)
    connection.keyring = keyring
    return connection


def load_cluster(
    cluster: str | os.PathLike[str] | SignedConfiguration,
) -> tuple[SignedConfiguration, Path | None]:
    """Return the signed configuration from a cluster's file or directory, or the given one, and its file.

    Raises ConfigurationError if it cannot be read, has expired, or if too few administrators signed it.
    """
    if isinstance(cluster, SignedConfiguration):
        cluster.verify(verify)
        signed = cluster
        file = None
    elif _ADDRESS.fullmatch(os.fspath(cluster)) and not os.path.exists(cluster):
        raise ConfigurationError(  # A URL may have a password, so the text does not repeat it.
            "the cluster looks like a network address, but a client needs the path of its cluster.toml or directory. "
            "That file has the addresses and keys of all nodes: get a copy from the cluster's administrator. For the "
            "address of a Redis gateway, use a Redis client"
        )
    else:
        file = cluster_file_of(expanded_path(cluster))
        signed = read_cluster_file(file)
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
    from quorumcache.driver.runtime.node_connection import open_sessions

    return Connection(
        Engine(signed, key, compress=compress, cluster_file=file, verifies=verifies), open_sessions, *limits
    )


def to_agent(agent: str | os.PathLike[str], limits: tuple[float, int], *, verifies: bool) -> Connection:
    """Return a connection to an agent."""
    view = AgentView(agent if isinstance(agent, AgentAddress) else AgentAddress(agent), verifies)
    connection = Connection(WorkerEngine(view), open_channel, *limits)
    connection.keyring = AgentKeyring(view)
    return connection
