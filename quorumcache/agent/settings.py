"""Makes the client of an agent that a worker has started."""

import os
from pathlib import Path

from quorumcache.client import Client
from quorumcache.core.config.files import parse_toml
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.worker.launch import AgentSettings
from quorumcache.files.data_keys import DataKeys
from quorumcache.wire.keys import SigningKey


def client_for(settings: AgentSettings) -> Client:
    """Return a client that is not connected yet. Raises as `Client` does."""
    signed = parse_toml(settings.cluster)
    secrets = settings.data_keys
    client = Client(
        signed,
        key=None if settings.seed is None else SigningKey(settings.seed),
        data_keys=None if secrets is None else DataKeys(secrets[0], names=secrets[1]),
        # Any namespace will do, but an encrypted one needs data keys.
        namespace=min(signed.configuration.namespaces, key=lambda each: each.encryption == "client").name,
        compress=settings.compress,
        verify=settings.verify,
    )
    if settings.cluster_file is not None:
        operations_of(client).engine.cluster_file = Path(os.fsdecode(settings.cluster_file))
    return client
