"""Decides whether a client with `agent="auto"` gets an agent, or connects directly."""

import os
from pathlib import Path

from quorumcache import under_test
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.config.files import to_toml
from quorumcache.driver.values.keyring import Keyring
from quorumcache.driver.worker.address import AgentAddress
from quorumcache.driver.worker.launch import AgentSettings
from quorumcache.driver.worker.messages import Description
from quorumcache.driver.worker.on_demand import OnDemandAddress, note_direct, reason_of
from quorumcache.version import VERSION
from quorumcache.wire.keys import SigningKey


def started_agent(
    signed: SignedConfiguration,
    file: Path | None,
    key: SigningKey | None,
    keyring: Keyring | None,
    has_key_function: bool,
    *,
    compress: bool,
    verifies: bool,
) -> AgentAddress | None:
    """Return the address of a listening agent with these options. Return None under a test, or if none can start."""
    if under_test.allowed_by or os.environ.get(under_test.TEST_VARIABLE):
        return None
    if has_key_function or not hasattr(os, "posix_spawn"):
        note_direct("data_keys is a function" if has_key_function else "this system has no agents")
        return None
    configuration = signed.configuration
    text = to_toml(signed)
    settings = AgentSettings(
        version=VERSION,
        cluster=text,
        cluster_file=None if file is None else os.fsencode(file.absolute()),
        seed=None if key is None else key.seed,
        data_keys=None if keyring is None else keyring("")._secrets(),
        compress=bool(compress),
        verify=bool(verifies),
    )
    writer = None if key is None else key.public
    encrypted = [each.name for each in configuration.namespaces if keyring and each.encryption == "client"]
    address = OnDemandAddress(settings, Description(text, writer, settings.verify, encrypted), key)
    try:
        address.start()
    except OSError as error:
        note_direct(reason_of(error))
        return None
    return address
