"""Deliberate bugs (mutants) that test the simulator's checks of loaders.

A loader is the user's function that computes a value after a cache miss, as in `get_or_set`. Concurrent callers share
one run of the loader. Each mutant breaks one rule for the timeout, cancellation, errors or result of such a run, and
names the test scenario (*workload*) that must detect it.
"""

import asyncio
from functools import partial
from typing import Any

from quorumcache.client.large_values import values as large_values
from quorumcache.client.loaders import get_or_set, trust
from quorumcache.client.loaders.run import LoaderRun
from quorumcache.client.loaders.tags import label_of
from quorumcache.core.client.outcome import Found
from quorumcache.core.model import TIME_US_MAX
from quorumcache.core.node.handlers import loads as load_handlers
from quorumcache.core.node.store.loads import Loads
from quorumcache.driver.loaders.lease import Lease
from quorumcache.driver.loaders.loader_limit import LoaderLimit
from quorumcache.driver.loaders.single_flight import SingleFlight
from quorumcache.driver.namespace import loads as load_requests
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import Joined
from quorumcache.driver.values import envelope
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_add = partial(add, workload="cached")


@_add("loaders: a loader goes on for the waiters after its caller's timeout")
def _loader_never_abandoned(patches: Patches) -> None:
    patches.set(SingleFlight, "abandon", lambda self, key, call: None)


@_add("loaders: a caller leaves while its cancelled loader still cleans up")
def _caller_leaves_before_loader(patches: Patches) -> None:
    patches.set(LoaderRun, "_outlast_loader", lambda self: asyncio.sleep(0))


@_add("loaders: a waiter fails if the loader's caller leaves")
def _waiter_never_takes_over(patches: Patches) -> None:
    patches.set(get_or_set, "Abandoned", NotImplementedError)


@_add("loaders: a background run has no time limit")
def _background_run_unlimited(patches: Patches) -> None:
    patches.set(LoaderRun, "_end_overdue", lambda self: None)


@_add("loaders: a cached value hides an error without a trace")
def _hidden_error_uncounted(patches: Patches) -> None:
    patches.set(LoaderLimit, "note_hidden", lambda self, call, error: None)


@_add("loaders: a run does not connect if a blocking driver has read the key", workload="hits")
def _run_without_connection(patches: Patches) -> None:
    patches.set(get_or_set, "_needs_connection", lambda operations, read: False)


@_add("loaders: the result of a late run is dropped", workload="hits")
def _late_result_dropped(patches: Patches) -> None:
    patches.set(SingleFlight, "make_late", SingleFlight.abandon)


@_add("loaders: a key has any number of late runs", workload="hits")
def _late_runs_unlimited(patches: Patches) -> None:
    patches.set(get_or_set, "LATE_RUNS_MAX", 1000)


@_add("loaders: a refresh that finds nothing leaves the old value", workload="hits")
def _old_value_outlasts_refresh(patches: Patches) -> None:
    patches.set(Lease, "drop", lambda self, slot: asyncio.sleep(0))


@_add("loaders: a late caller shares any run")
def _late_caller_joins(patches: Patches) -> None:
    patches.set(SingleFlight, "join_since", lambda self, key, call, since, shows_deletes: self.join(call))


@_add("tags: a result counts with any later token", workload="whole", action="tags.load")
def _label_ignores_headers(patches: Patches) -> None:
    patches.wrap(
        get_or_set, "label_of", lambda real: lambda tokens, *call: real({x: y[:1] for x, y in tokens.items()}, *call)
    )


@_add("tags: a caller shares a run that has other tokens", workload="whole", action="tags.load")
def _run_shared_across_tokens(patches: Patches) -> None:
    patches.set(get_or_set, "has_newer", lambda tokens, others: False)
    _late_caller_joins(patches)


@_add("tags: a miss creates no token", workload="whole", action="tags.load")
def _token_never_created(patches: Patches) -> None:
    patches.set(get_or_set, "create_tokens", lambda operations, slots, result_s: asyncio.sleep(0))


@_add("tags: the pages of a large result lose their label", workload="whole", action="tags.load")
def _pages_lose_label(patches: Patches) -> None:
    patches.set(envelope, "out_of_pages", envelope.escape)


@_add("tags: a large result counts with any token", workload="whole", action="tags.load")
def _large_result_ignores_tokens(patches: Patches) -> None:
    cached_in = get_or_set._cached_in

    def with_own_label(operations: Operations, slot: bytes, outcome: Found, policy: Any, label: bytes) -> Any:
        if isinstance(outcome.salted, Joined):
            label = operations.bytes_of(slot, outcome)[: len(label)]
        return cached_in(operations, slot, outcome, policy, label)

    patches.set(get_or_set, "_cached_in", with_own_label)


@_add("labels: a result beside a key ignores that key's entry", workload="whole", action="labels.load")
def _beside_ignores_entry(patches: Patches) -> None:
    patches.set(get_or_set, "label_of", lambda tokens, call=b"": label_of({} if call else tokens, call))


_trusting = partial(add, workload="whole", action="trust.load")


@_trusting("trust: the result of any writer counts")
def _any_writer_trusted(patches: Patches) -> None:
    patches.set(trust, "trusted_keys", lambda operations, names: {x.key for x in operations.configuration.writers})


@_trusting("trust: any value counts that a trusted writer has signed")
def _signature_is_enough(patches: Patches) -> None:
    patches.set(get_or_set, "is_trusted", lambda operations, slot, found, names: True)


@_trusting("15, values in pages 3: a reader that joins no pages goes by the root")
def _first_page_unread(patches: Patches) -> None:
    patches.set(large_values, "readable_first_pages", lambda space, slot, root: [])


_stopping = partial(add, workload="whole", action="stopped_loaders.load")


@_stopping("3c, rule 4: a node names no loader to a bulk deletion")
def _loaders_unlisted(patches: Patches) -> None:
    patches.set(Loads, "slots_in", lambda self, shard: ())


@_stopping("3c, rule 4: a node names no loader to a DEL")
def _loader_hidden_from_del(patches: Patches) -> None:
    patches.set(Loads, "loading_until_us", lambda self, slot, now_us: 0)


@_stopping("3c, rule 3: a node tells a loader of no earlier deletion")
def _deletion_hidden_from_loader(patches: Patches) -> None:
    patches.set(Loads, "_last_deletion_us", lambda self, slot: 0)


@_stopping("3c, rule 5: a node without room for a record does not say so")
def _blindness_hidden(patches: Patches) -> None:
    @patches.around(Loads, "note_loader")
    def note_loader(note: Any, self: Loads, slot: bytes, now_us: int) -> Any:
        deletion_us = note(self, slot, now_us)
        self.blind_until_us = 0
        return deletion_us


@_stopping("3c, rule 6: a restarted node rules out earlier loaders and deletions")
def _restart_forgets_loaders(patches: Patches) -> None:
    patches.set(Loads, "resume", lambda self, now_us: None)


@_stopping("3c, a deletion: the loader of a doubtful key goes on")
def _doubtful_loader_goes_on(patches: Patches) -> None:
    patches.set(load_requests, "_stop_doubtful", lambda operations, keys: asyncio.sleep(0, True))


@_stopping("3c, a loader, rule 2: a compare-and-set outlasts the nodes' memory of its loader")
def _late_exact_result_stored(patches: Patches) -> None:
    patches.set(load_requests.LoadNotice, "end_us", lambda self: TIME_US_MAX)


@_stopping("3c, rule 7: a node grants the result of a loader that has stood still")
def _late_result_granted(patches: Patches) -> None:
    patches.set(load_handlers, "admits_result", lambda node, slot, since_us, now_us: True)
