"""Connects the clients that take their cluster from the environment. Under a test, they get the test's cluster.

At the start and the end of a test, such a client starts afresh: quorumcache/testing/redirect.py connects it again.
"""

import logging
import os
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from quorumcache import under_test
from quorumcache.client.connecting import VARIABLES, connection_for, is_socket
from quorumcache.client.sandbox import SANDBOXES, current_sandbox, without_cluster
from quorumcache.driver.runtime.connection import Connection
from quorumcache.errors import QuorumCacheError
from quorumcache.files.variables import variable

#: A test sets this for its subprocesses. It has the shell's paths of clusters and agents, one on each line.
HIDDEN_VARIABLE: Final = "QUORUMCACHE_HIDDEN_BY_TEST"
#: Finds the paths that tests make. A real cluster's path may have the same prefix.
_TESTS_PATH: Final = re.compile(rf"quorumcache-test-[0-9a-f]{{16}}\b|{under_test.NO_CLUSTER}")
#: The connections that follow the environment, each with a function that reads it again.
FOLLOWERS: Final[WeakKeyDictionary[Connection, Callable[[], Connection]]] = WeakKeyDictionary()
_log: Final = logging.getLogger("quorumcache.client")


class _Connector(partial[Connection]):
    """Tracebacks show local variables by their `repr`, and the arguments of this call may be secrets."""

    def __repr__(self) -> str:
        return "<connector>"


def is_in_environment(place: object) -> bool:
    """Return whether the argument `cluster` or `agent` is left out, or is the text of an environment variable."""
    if type(place) is not str or not place:
        return place is None
    hidden = os.environ.get(HIDDEN_VARIABLE, "").splitlines()
    known = (*os.environ.values(), *map(variable, VARIABLES.values()), *hidden)
    return place in known or _TESTS_PATH.search(place) is not None


def names_cluster() -> bool:
    """Return whether the environment names a cluster or an agent's socket."""
    return bool(variable(VARIABLES["cluster"])) or is_socket(variable(VARIABLES["agent"]) or None)


def is_redirected(place: object) -> bool:
    """Return whether a test takes the place of this argument `cluster` or `agent` at the moment."""
    return is_in_environment(place) and current_sandbox() is not None


def connect(
    cluster: Any, agent: Any, key: Any, data_keys: Any, limits: tuple[float, int], compress: bool, verifies: bool
) -> Connection:
    """Return the connection for these arguments of `Client`. Raises as `Client` does."""
    outside = _Connector(connection_for, cluster, agent, key, data_keys, limits, compress, verifies)
    again = partial(_connect_now, outside)
    del key, data_keys  # Keep them out of the traceback.
    if not is_in_environment(place := agent if is_socket(agent) else cluster):
        return outside()
    is_early = place is None and under_test.allowed_by and not names_cluster()
    if is_early and under_test.allowed_by == "sim.check" and current_sandbox() is None:
        _log.warning("%s is not set, so this client works only under sim.check", VARIABLES["cluster"])
    connection = again() if is_early or is_redirected(place) else outside()
    FOLLOWERS[connection], connection.restarts = again, {}
    if SANDBOXES:
        SANDBOXES[-1].kept.append(connection)
    return connection


def _connect_now(outside: _Connector) -> Connection:
    limits, _, verifies = outside.args[4:]
    if (sandbox := current_sandbox()) is not None:
        return sandbox.connection(outside.args[2] or variable(VARIABLES["key"]), limits, verifies)
    try:
        return outside()
    except QuorumCacheError as error:  # Its calls raise the error. The end of a test must not.
        return without_cluster(str(error), limits)
