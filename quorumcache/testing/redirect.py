"""Gives a test's cluster to the clients that take theirs from the environment.

Modules keep clients, cached functions and handles over many tests, so these objects have to stay. At the start and the
end of a test, each such client starts afresh with `Connection.restart`, much as it does after a fork.
"""

import asyncio
import os
import secrets
import shutil
import sys
import tempfile
from collections.abc import Coroutine, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, Self
from weakref import WeakKeyDictionary

from quorumcache.client.connecting import VARIABLES
from quorumcache.client.environment import FOLLOWERS, HIDDEN_VARIABLE
from quorumcache.client.outbox.couriers import Couriers
from quorumcache.client.sandbox import DATA_KEYS, KEY_FILE, SANDBOXES, WRITERS_DIRECTORY, Sandbox
from quorumcache.core.config import SignedConfiguration, to_toml
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime.connection import Connection
from quorumcache.files.data_keys import write_data_keys
from quorumcache.files.founding import CLUSTER_FILE, KEYS_DIRECTORY
from quorumcache.files.key_files import write_key_file
from quorumcache.files.variables import variable
from quorumcache.under_test import NO_CLUSTER, TEST_VARIABLE
from quorumcache.wire.keys import SigningKey

#: How long the end of a test waits for a client in the event loop of another thread.
CLOSE_S_MAX: Final = 30.0


class Redirect:
    """Leads clients to the cluster `signed` between `begin` and `end`. Without a cluster, it only hides the shell's."""

    def __init__(
        self,
        signed: SignedConfiguration | None = None,
        writers: Mapping[str, SigningKey] = MappingProxyType({}),
        nodes_loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """`nodes_loop`: the event loop of the nodes, if the test runs in it too."""
        key = writers.get("default") or next(iter(writers.values()), SigningKey(bytes(32)))
        directory = Path(tempfile.gettempdir(), f"quorumcache-test-{secrets.token_hex(8)}")
        key_files = {f"writer-{name}.key": each for name, each in writers.items()}
        self.sandbox = Sandbox(signed, key, directory, nodes_loop, key_files=key_files)
        #: The state of each connection before the test. Its sessions stay open.
        self._before: WeakKeyDictionary[Connection, dict[str, Any]] = WeakKeyDictionary()
        self._variables: dict[str, str] = {}
        self._undo = ExitStack()

    def pause_outboxes(self) -> None:
        """Stop the deliveries to the previous cluster, whose changes must not go to this one."""
        for connection in list(FOLLOWERS):
            for part in connection.parts:
                if isinstance(part, Couriers):
                    _stop_deliveries(part)

    def begin(self) -> Self:
        """Redirect the existing clients, those that are made later, and those of subprocesses."""
        self.pause_outboxes()
        self._undo.callback(shutil.rmtree, self.sandbox.directory, ignore_errors=True)
        self._variables = self._write_files()
        self.set_variables()
        _close_backends()
        SANDBOXES.append(self.sandbox)
        self._restart_all()
        return self

    def end(self) -> None:
        """Close the connections to this cluster, and give each client its previous one."""
        try:
            self._close_clients()
        finally:
            SANDBOXES.remove(self.sandbox)
            self._undo.close()
            for connection, connect in list(FOLLOWERS.items()):
                connection.restart(self._before.get(connection) or vars(connect()))
            self.sandbox.kept.clear()
            self._before.clear()

    def set_variables(self) -> None:
        """Give subprocesses this cluster, in place of those that the environment names at the moment."""
        places = {*os.environ.get(HIDDEN_VARIABLE, "").splitlines(), *os.environ.values()}
        hidden = {*filter(_leads_to_a_cluster, places), variable(VARIABLES["cluster"]), variable(VARIABLES["agent"])}
        wanted: dict[str, str | None] = {
            VARIABLES["cluster"]: NO_CLUSTER,
            TEST_VARIABLE: str(self.sandbox.directory),
            HIDDEN_VARIABLE: "\n".join(sorted(hidden - {""})),
        }
        if self._variables:
            wanted |= {name: self._variables.get(option) for option, name in VARIABLES.items()}
        wanted[VARIABLES["agent"]] = NO_CLUSTER if VARIABLES["agent"] in os.environ else None
        for name, text in wanted.items():
            self._undo.callback(_set_variable, name, os.environ.get(name))
            _set_variable(name, text)

    def _restart_all(self) -> None:
        for connection, connect in list(FOLLOWERS.items()):
            self._before[connection] = dict(vars(connection))
            connection.restart(vars(connect()))

    def _write_files(self) -> dict[str, str]:
        """Write the cluster's files for subprocesses, and return their paths by option."""
        signed = self.sandbox.signed
        key = self.sandbox.key
        directory = self.sandbox.directory
        if signed is None or key is None:
            return {}
        directory.mkdir(mode=0o700)
        files = {"cluster": directory / CLUSTER_FILE}
        files["cluster"].write_text(to_toml(signed), encoding="utf-8")
        (directory / KEYS_DIRECTORY).mkdir(mode=0o700)
        write_key_file(directory / KEY_FILE, key, role="writer")
        (directory / WRITERS_DIRECTORY).mkdir(mode=0o700)
        for name, each in self.sandbox.key_files.items():
            write_key_file(directory / WRITERS_DIRECTORY / name, each, role="writer")
        if any(info.encryption == "client" for info in signed.configuration.namespaces):
            write_data_keys(files.setdefault("data_keys", directory / "data.keys"), DATA_KEYS)
        return {option: str(path) for option, path in files.items()}

    def _close_clients(self) -> None:
        _close_backends()
        self.pause_outboxes()
        for connection in list(FOLLOWERS):
            if connection.engine.has_begun and not connection.engine.is_stopped:
                _finish(connection.close(), connection.engine.loop)


def _stop_deliveries(couriers: Couriers) -> None:
    """End the couriers, and close their files. The next use of an outbox makes another courier."""
    while couriers._couriers:
        courier = couriers._couriers.popitem()[1]
        if courier._task is None or not _finish(courier.stop(), courier._task.get_loop()):
            if courier._task is not None and not courier._task.get_loop().is_closed():
                courier._task.cancel()
            courier.file.close()
            courier.file.thread.stop()


def _finish(work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop) -> bool:
    """Run `work` to its end in `loop`. Return False if this thread cannot wait for that loop."""
    here = asyncio._get_running_loop()
    if loop.is_running() and loop is not here:
        asyncio.run_coroutine_threadsafe(work, loop).result(CLOSE_S_MAX)
    elif here is None and not loop.is_closed():
        loop.run_until_complete(work)
    else:
        work.close()
        return False
    return True


def _close_backends() -> None:
    """Let the backends for Django and Flask make their clients again, so that no outage outlasts its test."""
    shared = getattr(sys.modules.get("quorumcache.frameworks.clients"), "_shared", {})
    for name, (entries, _) in list(shared.items()):
        if operations_of(entries.twin).connection in FOLLOWERS:
            del shared[name]
            entries.close()


def _leads_to_a_cluster(text: str) -> bool:
    if "\n" in text:
        return False
    if text.endswith((".toml", ".sock")):  # An agent may start later.
        return True
    with suppress(OSError, ValueError):  # The text is no path.
        return Path(text).is_socket() or Path(text, CLUSTER_FILE).exists()
    return False


def _set_variable(name: str, text: str | None) -> None:
    if text is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = text
