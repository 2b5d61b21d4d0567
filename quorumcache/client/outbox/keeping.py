"""The options with which a program lets an outbox keep a copy."""

import inspect
import time
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from quorumcache.client.outbox.conflicts import ConflictRule, OnConflict
from quorumcache.client.outbox.prefixes import Prefix
from quorumcache.driver.cursor import prefix_bytes
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import Misuse

#: Prefixes by the names of their namespaces.
Keep = Mapping[str, Iterable[Key]]


class Keeping(NamedTuple):
    """All that one client has named for a directory: the `bytes_max` of each prefix, and each namespace's rule."""

    prefixes: dict[Prefix, int]
    rules: dict[str, ConflictRule]


def prefixes_in(keep: Keep | None, on_conflict: OnConflict | None) -> list[Prefix]:
    """Check both options, and return the prefixes. Raises Misuse."""
    keep = {} if keep is None else keep
    if not _has_lists_by_name(keep):
        raise Misuse('keep takes a list of prefixes for each namespace, as in {"default": ["cat:"], "maps": ["cart:"]}')
    prefixes = [(name, prefix_bytes(prefix)) for name in keep for prefix in keep[name]]
    if on_conflict is not None and (inspect.iscoroutinefunction(on_conflict) or not callable(on_conflict)):
        raise Misuse("on_conflict has to be a function that takes a conflict, and is not async")
    if on_conflict is not None and not prefixes:
        raise Misuse("only kept keys have conflicts: give keep together with on_conflict")
    return prefixes


def now_us_of(operations: Operations) -> int:
    """Return the cluster time as the client knows it. Before its first contact, that is the machine's clock."""
    return operations.cluster_us() if operations.knows_cluster else int(time.time() * 1e6)


def _has_lists_by_name(keep: object) -> bool:
    return isinstance(keep, Mapping) and all(
        isinstance(name, str) and isinstance(prefixes, Iterable) and not isinstance(prefixes, str | bytes)
        for name, prefixes in keep.items()
    )
