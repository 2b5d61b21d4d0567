"""Makes a client from a framework's settings. Backends with the same settings share it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from quorumcache.client import SyncClient
from quorumcache.client.connecting import VARIABLES, options_in_environment
from quorumcache.client.environment import is_redirected
from quorumcache.errors import Misuse
from quorumcache.files.founding import writer_key_paths
from quorumcache.frameworks.entries import Entries

CLIENT_OPTIONS: Final = (
    "cluster",
    "key",
    "agent",
    "namespace",
    "lock",
    "timeout",
    "attempts",
    "strict",
    "verify",
    "compress",
    "data_keys",
)

#: Django makes a backend for each thread and request, but sessions with the nodes have to last. The options stay
#: referenced, because the keys hold the ids of some.
_shared: Final[dict[tuple[object, ...], tuple[Entries, Mapping[str, Any]]]] = {}


def check_options(options: Mapping[str, Any]) -> None:
    """Raise Misuse for an unknown option."""
    for name in options:
        if name not in CLIENT_OPTIONS:
            known = ", ".join(CLIENT_OPTIONS)
            raise Misuse(f"the cache has no option {name!r}; it has {known}, serializer and ignore_exceptions")


def entries_for(options: Mapping[str, Any]) -> Entries:
    """Return the entries that these options lead to. Raises as `Client` does, and Misuse without cluster or key."""
    name = tuple(
        (option, value if isinstance(value, (str, int, float, os.PathLike)) else id(value))
        for option, value in sorted(options.items())
    )
    if name not in _shared:
        # A client that loses the race between two threads has not connected, and needs no closing.
        _shared.setdefault(name, (_open(options), options))
    return _shared[name][0]


def close_all() -> None:
    """Close the clients of all backends, for example at the end of a test. Later calls connect again."""
    while _shared:
        _shared.popitem()[1][0].close()


def _open(options: Mapping[str, Any]) -> Entries:
    given = options_in_environment()
    if options.get("agent") is not None:
        given = {"verify": given["verify"]}  # The agent has the others.
    given |= {option: value for option, value in options.items() if value is not None}
    cluster, lock, attempts = (given.pop(option, None) for option in ("cluster", "lock", "attempts"))
    if not cluster and "agent" not in given:
        raise Misuse(
            "which cluster? Name its directory or file in the cache's settings (LOCATION in Django, the option "
            f"cluster in Flask), or in {VARIABLES['cluster']}"
        )
    lacks_key = "key" not in given and "agent" not in given
    if lacks_key and not is_redirected(cluster):
        given["key"] = _only_key_of(cluster)
    return Entries(SyncClient(cluster, **given).namespace(timeout=given.get("timeout"), attempts=attempts), lock)


def _only_key_of(cluster: object) -> Path:
    """Return the key file of the only writer in the cluster's directory. Raises Misuse if there is none, or several."""
    found = writer_key_paths(Path(cluster)) if isinstance(cluster, (str, os.PathLike)) else []
    if len(found) != 1:
        raise Misuse(f"which writer's key? Name its file in the cache's option key, or in {VARIABLES['key']}")
    return found[0]
