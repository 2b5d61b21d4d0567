"""Tasks of many clients make the calls of one activity, beside at most one faulty node. See day/promises.py.

Meanwhile a *bystander* in the first client writes other keys. At the end, an *inspector* looks for leftovers.

Promise: without any fault, programs of all shapes just work. In `workers-day`, they run behind agents.
"""

import asyncio
import math
from typing import Final

from quorumcache.errors import QuorumCacheError
from sim.machines.stops import log_uniform
from sim.product.day import promises
from sim.product.day.actions import ACTIONS, COMMIT, Action, Use, WrongResult, incr, plain_set
from sim.product.day.loops import Cancellation
from sim.product.day.promises import Call
from sim.product.day.site import Server, Site
from sim.product.world.stage import Stage

#: The tasks of a small program repeat their calls, until they have made about so many.
_CALLS_MIN: Final = 24
#: The share of the calls that get the plan's impatience.
_IMPATIENT_SHARE: Final = 0.4
#: The calls are judged without waiting for the rest, if none has ended for this time.
_STALL_S: Final = 45.0
#: The longest pause of the bystander.
_BYSTANDER_S_MAX: Final = 2.0
_LOCK_S: Final = 3600.0
#: A lock needs a time to live of so many round trips, so that it can be taken and renewed.
_LEASE_TRIPS: Final = 20
#: So many round trips of a time to live may be gone when its value reaches a node.
_SPENT_TRIPS: Final = 5
#: All writes to a key of these kinds have the same time to live.
_EXPIRING: Final = ("page", "quota", "lock", "lease")


async def run(stage: Stage, *, has_agents: bool = False, has_faulty_node: bool = False) -> None:
    site = Site(stage, has_agents=has_agents)
    if servers := await site.connect(stage.plan.client_count):
        repair = site.break_node() if has_faulty_node else None
        day = _Day(site)
        await day.work(servers)
        await day.judge()
        if repair is not None:
            repair()  # The final phase stops a node of its own choice.


class _Day:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._plan = site.plan
        self._draw = site.draw
        self._calls: list[Call] = []
        self._lives_s: dict[str, tuple[float, float]] = {}
        self._progress_s = site.now_s()
        self._lease_s = max(site.plan.ttl_s, _LEASE_TRIPS * site.trip_s)
        self._is_blocking = site.plan.activity == "calculations"
        if site.plan.activity == "mixed":
            self._actions = [each for each in ACTIONS if each.activity not in ("calculations", "bulk")]
        else:
            suitable = [each for each in ACTIONS if each.activity == site.plan.activity]
            self._actions = self._draw.sample(suitable, self._draw.randint(1, len(suitable)))

    async def work(self, servers: list[Server]) -> None:
        """Let all tasks make their calls. Return when these have ended, or are stuck."""
        site = self._site
        pause_s = self._site.trip_s
        tasks = [x.process.create_task(self._task(x)) for x in servers for _ in range(self._plan.task_count)]
        stall_s = _STALL_S + self._is_blocking * self._plan.task_count * self._plan.work_s
        while not all(task.done() for task in tasks) and site.now_s() < self._progress_s + stall_s:
            await asyncio.sleep(pause_s := min(1.5 * pause_s, _BYSTANDER_S_MAX))
            if not self._is_blocking:
                action = self._draw.choice((incr, plain_set))
                key = f"<aside {len(self._calls)}>"
                await site.run(servers[0], self._call, servers[0], action, key)

    async def judge(self) -> None:
        """Give the verdict on each promise."""
        site = self._site
        calls = self._calls
        await asyncio.sleep(COMMIT * site.trip_s + self._plan.work_s)  # Commits and loaders end in the background.
        (inspector,) = await site.connect(1, "inspector")
        has_ended = all(call.ended_s < math.inf for call in calls)
        sums = await site.run(inspector, self._wrong_sums, inspector) if has_ended else []
        leftovers = await site.run(inspector, self._leftovers, inspector) if has_ended else []
        site.judge("no-failure", promises.failures(calls))
        site.judge("time-to-live", promises.wrong_lives(site.writes, self._lives_s))
        site.judge("true-outcomes", [*promises.false_doubts(calls, site.writes, site.trip_s), *sums])
        site.judge("nothing-held", leftovers)
        stuck = [f"{call} does not end" for call in calls if call.ended_s == math.inf]
        site.judge("round-trips", list(promises.delays(calls, site.trip_s, site.now_s())) or stuck)

    async def _task(self, server: Server) -> None:
        plan = self._plan
        draw = self._draw
        await asyncio.sleep(draw.uniform(0, plan.arrival_s))
        for _ in range(max(1, _CALLS_MIN // (plan.client_count * plan.task_count))):
            action = draw.choice(self._actions)
            number = len(self._calls) if action.kind == "own" else draw.randrange(plan.key_count)
            impatience = plan.impatience if draw.random() < _IMPATIENT_SHARE else "none"
            await self._call(server, action, f"<{action.kind} {number}>", impatience)
            self._progress_s = self._site.now_s()

    async def _call(self, server: Server, action: Action, key: str, impatience: str = "none") -> None:
        site = self._site
        process = server.process
        report = self._site.stage.report
        work_s = self._plan.work_s
        call = Call(action.name, process.name, key, process.time(), action.trips, action.runs * work_s + action.pause_s)
        call.sender = server.sender
        call.takes_turns, call.places = action.namespace == "exact" or action.kind == "report", action.places
        if impatience == "timeout":
            call.limit_s = log_uniform(self._draw, 0.1, 10) * call.alone_s(site.trip_s)
        ttl_s = {"lock": _LOCK_S, "lease": self._lease_s}.get(action.kind, self._plan.ttl_s)
        if action.kind in _EXPIRING:
            self._lives_s[key] = ttl_s - _SPENT_TRIPS * site.trip_s, ttl_s
        cache = server.cache.namespace(action.namespace, timeout=call.limit_s)
        work = action.run(Use(site, process, cache, key, work_s, ttl_s, call.limit_s))
        cancellation = Cancellation(self._draw, call.alone_s(site.trip_s), repeats=impatience == "scope")
        self._calls.append(call)
        report.event(f"{call} begins" + (f", with {call.limit_s:.3f} s" if call.limit_s else ""), "calls")
        try:
            await (cancellation.around(work) if impatience in ("cancel", "scope") else work)
        except (QuorumCacheError, WrongResult) as error:
            call.error = error
        except asyncio.CancelledError as error:
            if not cancellation.has_happened:
                raise
            call.error = error
        call.ended_s = process.time()
        report.event(f"{call} ends: {call.error or 'done'!r}", type(call.error).__name__ if call.error else "")

    def _keys(self, *kinds: str) -> list[str]:
        return sorted({call.key for call in self._calls if call.key[1:].split()[0] in kinds})

    async def _wrong_sums(self, inspector: Server) -> list[str]:
        totals = await inspector.cache.namespace("exact").get_many(self._keys("sum"))
        totals |= await inspector.cache.counter_values(self._keys("counter"))
        problems: list[str] = []
        for key in self._keys("sum", "counter"):
            problems += promises.wrong_sum([call for call in self._calls if call.key == key], totals.get(key, 0))
        return problems

    async def _leftovers(self, inspector: Server) -> list[str]:
        """Return the locks that are still held or renewed. A turn that is still held makes the last calls late."""
        site = self._site
        since_s = self._site.now_s()
        data = tuple(self._keys("sum", "log", "quota", "aside"))
        held = [key async for key in inspector.cache.namespace("exact").keys("") if not str(key).startswith(data)]
        await asyncio.gather(*(self._call(inspector, incr, key) for key in self._keys("sum")[:3]))
        await asyncio.sleep(self._lease_s)
        locks = self._keys("lock", "lease")
        late = [write for write in site.writes if write.at_s > since_s and write.key in locks and not write.is_secret]
        return [
            *(f"{key!s} is still held after all calls have ended" for key in held),
            *(f"{write.client} still writes {write.key} at {write.at_s:.3f} s" for write in late),
        ]
