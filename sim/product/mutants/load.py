"""Deliberate bugs (mutants) that test the simulator's checks of overload.

A client protects busy nodes: it batches calls, limits those in flight, and refuses calls that have queued for too long.
To tell whether nodes are busy, it measures how long its requests queue there. Each mutant breaks one of these
protections, or that measurement. The test scenario (*workload*) `peaks` must detect each mutant (§14b).
"""

from contextvars import ContextVar
from functools import partial
from typing import Any

from quorumcache.driver.flow import call_queue, window
from quorumcache.driver.flow.delay import Delay
from quorumcache.driver.flow.pacing import Pace
from quorumcache.driver.runtime.bulk import QueuedBulk
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_add = partial(add, workload="peaks")
add_to_high_peak = partial(_add, peak_factor=10, peak_variant="crowd", crowd_size=16)


@add_to_high_peak("14b: a batch never waits for the previous one", crowd_call="set")
def _batches_never_held(patches: Patches) -> None:
    patches.set(Pace, "holds", lambda self, count: False)


@add_to_high_peak("14b: the window stays large while nodes are busy", crowd_call="counter")
def _window_never_shrinks(patches: Patches) -> None:
    patches.set(window, "COUNT_MIN", window.COUNT_MAX)


@add_to_high_peak("14b: calls wait in line however long it is", crowd_call="incr")
def _overload_never_refused(patches: Patches) -> None:
    patches.set(call_queue.CallQueue, "_refuse_older", lambda self, time_s: None)


@add_to_high_peak("14b: overload refuses the later steps of a call", crowd_call="field")
def _begun_call_refused(patches: Patches) -> None:
    patches.set(call_queue, "has_begun", ContextVar("unseen", default=False))


@add_to_high_peak("14b: a refused write is sent all the same", crowd_call="set")
def _refused_write_sent(patches: Patches) -> None:
    @patches.around(QueuedBulk, "refuse")
    def send_and_refuse(refuse: Any, self: QueuedBulk) -> None:
        self._engine.window.enter(1)
        self._engine.start(self._requests[0])
        refuse(self)


@_add("14b: the slowest node decides the delay", peak_variant="slow-node", crowd_call="bulk")
def _slowest_node_believed(patches: Patches) -> None:
    patches.set(Delay, "_has_enough_answers", lambda self, timed: not timed.silent)


@_add("14b: the way to the nodes counts as delay", peak_variant="distant", crowd_call="bulk", distance_us=150_000)
def _distance_taken_for_load(patches: Patches) -> None:
    patches.set(Delay, "_distance_s", lambda self, node: 0.0)


@_add(
    "14b: the farthest node's distance counts for all",
    peak_variant="distant-node",
    crowd_call="incr",
    distance_us=150_000,
    peak_factor=10,
    crowd_size=16,
)
def _far_node_hides_load(patches: Patches) -> None:
    patches.wrap(Delay, "_distance_s", lambda own: lambda self, node: max(own(self, each) for each in self._shortest_s))
