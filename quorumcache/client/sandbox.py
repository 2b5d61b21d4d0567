"""The cluster and the directory of the running test, and a connection for clients that have no cluster."""

import asyncio
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn

from quorumcache.client.connecting import load_cluster, to_nodes
from quorumcache.core.config import SignedConfiguration
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.values.keyring import Keyring
from quorumcache.driver.worker.address import AgentAddress
from quorumcache.driver.worker.engine import WorkerEngine
from quorumcache.driver.worker.view import AgentView
from quorumcache.errors import Misuse, Unavailable
from quorumcache.files.data_keys import DataKeys
from quorumcache.files.founding import KEYS_DIRECTORY
from quorumcache.files.key_files import read_key_file
from quorumcache.under_test import HIDE_OPTION, NO_CLUSTER, TEST_VARIABLE
from quorumcache.wire.keys import SigningKey

#: Commands find it there. In a variable, it would also reach the commands that name another cluster.
KEY_FILE: Final = Path(KEYS_DIRECTORY, "writer-default.key")
#: Has the key of each writer. Beside `KEY_FILE`, these would leave commands without a default.
WRITERS_DIRECTORY: Final = Path("writers")
_HIDDEN: Final = (
    f"the environment's cluster is hidden by {HIDE_OPTION}, or by a test. Set that option to false, or give a Path"
)
#: They protect only the data of tests.
DATA_KEYS: Final = DataKeys([bytes(32)], names=bytes(32))


@dataclass
class Sandbox:
    """A test's cluster, its default writer, and the directory for outboxes."""

    signed: SignedConfiguration | None = None
    key: SigningKey | None = None
    directory: Path = Path(NO_CLUSTER)
    #: The event loop of the nodes, if the test runs in it too.
    nodes_loop: asyncio.AbstractEventLoop | None = None
    #: The keys of all writers, by the usual name of their file.
    key_files: Mapping[str, SigningKey] = field(default_factory=dict)
    #: Parts of clients. If a test drops a client without closing it, the test's end does that.
    kept: list[object] = field(default_factory=list)

    def connection(self, key: object, limits: tuple[float, int], verifies: bool) -> Connection:
        """Return a connection to the cluster. It writes as the writer that `key` names, if the cluster has that."""
        if self.signed is None:
            return without_cluster(_HIDDEN, limits)
        own = self.key
        if isinstance(key, SigningKey) and self.signed.configuration.is_client(key.public):
            own = key
        elif isinstance(key, str | os.PathLike):
            own = self.key_files.get(Path(key).name, own)
        connection = to_nodes(self.signed, None, own, limits, compress=False, verifies=verifies)
        connection.keyring = _TestKeyring(DATA_KEYS)
        return connection


#: The last one is in force.
SANDBOXES: Final[list[Sandbox]] = []


def current_sandbox() -> Sandbox | None:
    """Return the sandbox of the test that runs in this process, or that has started this process."""
    if SANDBOXES:
        return SANDBOXES[-1]
    if not (directory := os.environ.get(TEST_VARIABLE)):
        return None
    if not (key_file := Path(directory, KEY_FILE)).exists():
        return Sandbox()
    key_files = {path.name: read_key_file(path) for path in Path(directory, WRITERS_DIRECTORY).glob("*.key")}
    key = read_key_file(key_file, role="writer")
    return Sandbox(load_cluster(directory)[0], key, Path(directory), key_files=key_files)


def without_cluster(reason: str, limits: tuple[float, int]) -> Connection:
    """Return the `refusing` connection of a client that works only under tests."""
    text = f"this client works only under sim.check, quorumcache_sync_cluster and quorumcache_cluster: {reason}"
    return refusing(text, limits)


def refusing(text: str, limits: tuple[float, int]) -> Connection:
    """Return a connection whose calls raise Misuse. Its handles bind later, as those of a worker without an agent."""
    (view := _NoView(AgentAddress(NO_CLUSTER), verify=False)).problem = text
    connection = Connection(WorkerEngine(view), _refuse, *limits)
    connection.problem = text
    return connection


async def _refuse(connection: Connection, _is_patient: bool) -> NoReturn:
    raise Misuse(connection.problem)


class _NoCluster(Misuse, Unavailable):
    """Constructors take it for an agent that has not started, and the callers of methods for their own mistake."""


class _NoView(AgentView):
    problem = ""

    def _bind(self) -> None:
        if self.problem:
            raise _NoCluster(self.problem)


class _TestKeyring(Keyring):
    is_given = False
