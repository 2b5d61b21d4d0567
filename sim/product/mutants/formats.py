"""Deliberate bugs (mutants) of clients whose namespace is added again with encryption."""

from functools import partial
from typing import Final

from quorumcache.core.client import epoch_change
from quorumcache.core.client.epoch_watcher import EpochWatcher
from quorumcache.driver.runtime.format_guard import FormatGuard
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_add: Final = partial(add, workload="whole", admin_command="namespaces")


@_add("9, a client 6: open operations move to an epoch with another format")
def _operations_keep_their_format(patches: Patches) -> None:
    patches.set(epoch_change, "ended_formats", lambda before, after: set())


@_add("9, a client 6: the engine takes a request for a former format")
def _guard_refuses_nothing(patches: Patches) -> None:
    patches.set(FormatGuard, "refusal", lambda self, request: None)


@_add("9, a client 7: an idle client ignores the nodes' notice")
def _idle_client_ignores_notices(patches: Patches) -> None:
    patches.set(EpochWatcher, "take_notice", lambda self, node, now_us: None)
