"""Mutants of the rules for the runs of loaders."""

from __future__ import annotations

import asyncio
from functools import partial

from quorumcache.client.loaders import get_or_set
from quorumcache.client.loaders.run import LoaderRun
from quorumcache.driver.runtime.loader_limit import LoaderLimit
from quorumcache.driver.runtime.single_flight import SingleFlight
from sim.mutants.base import Catalogue, Patches

catalogue = Catalogue()
add = partial(catalogue.add, workload="cached")


@add("loaders: a loader goes on for the waiters after its caller's timeout")
def _loader_never_abandoned(patches: Patches) -> None:
    patches.set(SingleFlight, "abandon", lambda self, key, call: None)


@add("loaders: a caller leaves while its cancelled loader still cleans up")
def _caller_leaves_before_loader(patches: Patches) -> None:
    patches.set(LoaderRun, "_outlast_loader", lambda self: asyncio.sleep(0))


@add("loaders: a waiter fails if the loader's caller leaves")
def _waiter_never_takes_over(patches: Patches) -> None:
    patches.set(get_or_set, "Abandoned", NotImplementedError)


@add("loaders: a background run has no time limit")
def _background_run_unlimited(patches: Patches) -> None:
    patches.set(LoaderRun, "_end_overdue", lambda self: None)


@add("loaders: a cached value hides an error without a trace")
def _hidden_error_uncounted(patches: Patches) -> None:
    patches.set(LoaderLimit, "note_hidden", lambda self, call, error: None)
