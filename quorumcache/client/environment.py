"""Knows the clients that take their cluster from the environment, so that a test can give them its own.

quorumcache/testing/redirect.py does that. Outside tests, this module only keeps weak references.
"""

from __future__ import annotations

import logging
import os
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import import_module
from typing import Final, Protocol
from weakref import WeakKeyDictionary, WeakSet

from quorumcache.client.connecting import VARIABLES
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.values.keyring import Keyring
from quorumcache.wire.keys import SigningKey

#: A test sets this for its subprocesses. It has the shell's paths of clusters and agents, one on each line.
HIDDEN_VARIABLE: Final = "QUORUMCACHE_HIDDEN_BY_TEST"
_log: Final = logging.getLogger("quorumcache.client")


@dataclass
class Follower:
    """The arguments of such a client, and its objects that depend on the cluster."""

    limits: tuple[float, int]
    verifies: bool
    key: SigningKey | None
    #: The data keys outside tests.
    keyring: Keyring | None = field(default=None, repr=False)
    #: For a client that was made under a redirect: returns its connection and data keys outside tests.
    connect: Callable[[], tuple[Connection, Keyring | None]] | None = field(default=None, repr=False)
    parts: WeakSet[object] = field(default_factory=WeakSet)


class Redirector(Protocol):
    """The part of `Redirect` that clients and the plugin for pytest call."""

    def set_variables(self) -> None: ...
    def covers(self, place: object) -> bool: ...
    def new_connection(self) -> tuple[Connection, Keyring | None]: ...
    def adopt(self, connection: Connection, part: object) -> None: ...
    def expect_namespace(self, connection: Connection, name: str) -> None: ...


FOLLOWERS: Final[WeakKeyDictionary[Connection, Follower]] = WeakKeyDictionary()
#: The last one is in force.
REDIRECTS: Final[list[Redirector]] = []


def is_in_environment(place: object) -> bool:
    """Return whether the argument `cluster` or `agent` is left out, or is the text of an environment variable."""
    return place is None or (type(place) is str and place in os.environ.values())


def redirect_for(place: object) -> Redirector | None:
    """Return the redirect that a client with this argument has to follow, if any."""
    is_early = place is None and not os.environ.get(VARIABLES["cluster"]) and _is_imported_for_tests()
    if is_early or (HIDDEN_VARIABLE in os.environ and not REDIRECTS):
        import_module("quorumcache.testing.redirect")  # It adds the first redirect.
    return REDIRECTS[-1] if is_early or (REDIRECTS and REDIRECTS[-1].covers(place)) else None


def note_part(connection: Connection, part: object) -> None:
    """Record that `part` has to follow `connection` to another cluster."""
    if (follower := FOLLOWERS.get(connection)) is not None:
        follower.parts.add(part)
        if REDIRECTS:
            REDIRECTS[-1].adopt(connection, part)


def expect_namespace(connection: Connection, name: str | None) -> None:
    """Let a client that waits for its test's cluster accept a namespace."""
    if REDIRECTS and isinstance(name, str):
        REDIRECTS[-1].expect_namespace(connection, name)


def _is_imported_for_tests() -> bool:
    """Return whether a module is being run by pytest, or beside the simulator. No cluster exists that early."""
    if "pytest" not in sys.modules and "sim.runner" not in sys.modules:
        return False
    frames = [
        (each.f_globals.get("__name__", ""), each.f_code.co_name) for each, _ in traceback.walk_stack(sys._getframe())
    ]
    callers = [name for module, name in frames if module.partition(".")[0] not in ("quorumcache", "typing")]
    if callers[:1] != ["<module>"] and "exec_module" not in callers:
        return False
    if any(module.startswith("_pytest.") for module, _ in frames):
        return True
    if has_simulator := "sim.runner" in sys.modules:
        _log.warning("%s is not set, so this client works only under sim.check", VARIABLES["cluster"])
    return has_simulator
