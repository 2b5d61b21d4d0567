"""Many separate clients find the capacity of nodes with finite processors, offer several times as much, and calm down.

The *capacity* is the rate that the clients reach if each waits for its call. The product keeps its real time limits.

Promise: more load never means fewer successes. docs/internals/simulator-product.md lists the six checkers.
"""

import asyncio
from statistics import fmean
from typing import Final

from quorumcache.redis_store.structures import long_string
from sim.machines.processor import FiniteProcess
from sim.product.checkers import overload
from sim.product.checkers.overload import RECOVERY_S, Call
from sim.product.workloads.crowds import CALL_KINDS, LARGE_PAGE_BYTES, SMALL_VALUE, Caller, Crowd
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage
from sim.protocol.adversary.catalogue import DRAWN_BEHAVIOURS

_WARMING_S: Final = 1.0
_MEASURING_S: Final = 3.0
#: The load after a peak, as a share of the capacity, and for how long it is judged.
_CALM_SHARE: Final = 0.25
_CALM_S: Final = 2.0
#: A call that is still open this long after the last one began has an unknown outcome.
_ENDING_S_MAX: Final = 10.0
_QUIET_PAUSE_S: Final = 0.25
#: Two distant clients offer this share of the capacity.
_DISTANT_SHARE: Final = 0.5
#: For each outcome, the keys of this many calls are read at the end.
_CHECKED_CALLS: Final = 100


class _Peaks:
    """The phases of one run."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._plan = stage.plan
        self._report = stage.report
        self._draw = stage.world.random("workload")
        self._now_s = stage.director.time
        kind = CALL_KINDS[stage.plan.crowd_call]
        self._cluster = Cluster(stage, slowness=max(1, round(stage.plan.slowness * kind.slowness)))
        self._processors = [each for each in stage.processes if isinstance(each, FiniteProcess)]
        self._crowd = Crowd(self._cluster, kind)
        self._callers: list[Caller] = []
        self._quiet: Caller | None = None

    async def connect(self) -> None:
        """Store the keys that reads need, and connect one client after the other."""
        crowd = self._crowd
        variant = self._plan.peak_variant
        if variant == "distant-node":
            self._draw.choice(self._processors).distance_us = self._plan.distance_us
        if crowd.kind.effects is None:
            async with self._cluster.client() as client:
                await client.set_many({f"k{number}": SMALL_VALUE for number in range(crowd.kind.keys)})
        self._callers = [await crowd.join(f"c{number}") for number in range(self._plan.crowd_size)]
        if variant in ("quiet", "quiet-writer"):
            self._quiet = await crowd.join("quiet", "app" if variant == "quiet" else "leaked")

    async def measure(self) -> tuple[float, float]:
        """Return the capacity, and the usual duration of a call at that load."""
        from_s = self._now_s() + _WARMING_S
        duration_s = _WARMING_S + _MEASURING_S
        loops = [self._crowd.repeat(caller, duration_s) for caller in self._callers]
        _, *lists = await asyncio.gather(self._quiet_calls(duration_s), *loops)
        calls = [call for each in lists for call in each]
        # This is Little's law. A count would be coarse, because the clients' calls end in waves.
        capacity = len(self._callers) / fmean(call.took_s for call in calls if call.ended_s > from_s)
        self._report.event(f"the capacity is {capacity:.0f} calls a second: {overload.summary(calls)}")
        self._report.verdict("below-capacity", overload.not_normal(calls))
        return capacity, overload.median_s(calls)

    async def call_from_afar(self, capacity: float) -> None:
        """Check that distant clients with many open calls are served as well as with one."""
        crowd = self._crowd
        distance_us = self._plan.distance_us
        callers = [await crowd.join(f"far{number}", distance_us=distance_us) for number in range(2)]
        alone = await crowd.repeat(callers[0], _MEASURING_S)
        calls = await crowd.offer(callers, _DISTANT_SHARE * capacity, self._plan.peak_s / 2)
        await crowd.ended(_ENDING_S_MAX)
        self._report.event(f"distant calls: {overload.summary(calls)}. One at a time: {overload.summary(alone)}")
        self._report.verdict("below-capacity", overload.not_normal(calls, overload.median_s(alone)))

    async def overload(self, capacity: float, usual_s: float) -> None:
        """Check a peak and the time after it."""
        crowd = self._crowd
        plan = self._plan
        report = self._report
        report.event(f"the peak begins, with {plan.peak_factor * capacity:.0f} calls a second", "peaks")
        quiet = self._stage.spawn(self._quiet_calls(plan.peak_s))
        tracing = self._stage.spawn(self._trace())
        peak = await crowd.offer(self._callers, plan.peak_factor * capacity, plan.peak_s)
        # In the first half, even a cluster that collapses still has successes.
        rate = overload.success_rate(peak, self._now_s() - plan.peak_s / 2, self._now_s())
        report.event(f"the peak ends, with {rate:.0f} successes a second")
        await crowd.offer(self._callers, _CALM_SHARE * capacity, RECOVERY_S)
        calm = await crowd.offer(self._callers, _CALM_SHARE * capacity, _CALM_S)
        has_ended = await crowd.ended(_ENDING_S_MAX)
        tracing.cancel()
        report.event(f"calls of the peak: {overload.summary(peak)}. Afterwards: {overload.summary(calm)}")
        if self._quiet is not None:
            report.event(f"calls of the quiet client: {overload.summary(await quiet)}")
            report.verdict("quiet-client", overload.not_normal(await quiet))
        has_large_batches = plan.crowd_call == "set" and plan.peak_factor >= overload.HIGH_FACTOR
        share_min = overload.SETS_SHARE_MIN if has_large_batches else overload.KEPT_SHARE_MIN
        report.verdict("successes", overload.too_few_successes(rate, capacity, share_min))
        report.verdict("known-outcomes", overload.too_many_unknown(peak))
        report.verdict("recovery", overload.not_normal(calm, usual_s) if has_ended else "some calls do not end")

    async def check_effects(self) -> None:
        """Make all nodes fast and honest, and compare a sample of the keys with the outcomes of their writes."""
        for process, node in zip(self._processors, self._cluster.nodes, strict=True):
            process.slowness, node.machine.behaviour = 0, None
        calls = self._crowd.calls
        keys = set[str]()
        for outcome in ("done", "refused", "unknown"):
            told = [call.key for call in calls if call.outcome == outcome]
            self._report.result.counts[f"calls {outcome}"] += len(told)
            keys.update(self._draw.sample(told, min(len(told), _CHECKED_CALLS)))
        if self._crowd.kind.effects is not None:
            self._report.verdict("refusals", overload.wrong_effects(calls, await self._crowd.effects(sorted(keys))))

    def spoil_a_node(self) -> None:
        """Make one node slow or a liar, if the plan says so."""
        number = self._draw.randrange(len(self._processors))
        if self._plan.peak_variant == "slow-node":
            self._processors[number].slowness *= (factor := self._draw.choice((3, 10, 30)))
            self._report.event(f"node {number} becomes {factor} times as slow", "slow nodes")
        elif self._plan.peak_variant == "lying-node":
            machine = self._cluster.nodes[number].machine
            machine.behaviour = self._draw.choice(DRAWN_BEHAVIOURS)(machine.key.sign)
            self._report.event(f"node {number} lies: {machine.behaviour.name}", "lies")

    async def _quiet_calls(self, duration_s: float) -> list[Call]:
        return [] if self._quiet is None else await self._crowd.repeat(self._quiet, duration_s, _QUIET_PAUSE_S)

    async def _trace(self) -> None:
        while True:
            from_s = self._now_s()
            await asyncio.sleep(1)
            later = [call for call in self._crowd.calls if call.ended_s > from_s]
            ended = [call for call in later if call.ended_s <= self._now_s()]
            self._report.event(f"in this second: {overload.summary(ended)}. {len(later) - len(ended)} are open")


async def run(stage: Stage) -> None:
    """Check that more load never means fewer successes, and that a refused call has no effect."""
    stage.patches.set(long_string, "STRING_PAGE_BYTES", LARGE_PAGE_BYTES)
    stage.patches.set(long_string, "SHORT_BYTES_MAX", LARGE_PAGE_BYTES)
    peaks = _Peaks(stage)
    await peaks.connect()
    capacity, usual_s = await peaks.measure()
    peaks.spoil_a_node()
    # Near clients reach the capacity even with their smallest window, so only distant ones show that a node throttles.
    if stage.plan.peak_variant in ("distant", "slow-node", "lying-node"):
        await peaks.call_from_afar(capacity)
    if stage.plan.peak_variant != "distant":
        await peaks.overload(capacity, usual_s)
    await peaks.check_effects()
