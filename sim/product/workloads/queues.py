"""Queues with blocking pops. Some workers take a job with BLPOP, and others move it to a second list with BLMOVE."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from itertools import chain, count

from sim.product.checkers.history import Call, History
from sim.product.checkers.pages import check_pages
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, words
from sim.product.world.stage import Stage


class _Queue:
    """One queue, and the list of the jobs that were moved out of it."""

    def __init__(self, stage: Stage, gateways: Gateways, name: str) -> None:
        self._stage = stage
        self._gateways = gateways
        self._draw = stage.world.random(f"queue {name}")
        self._numbers = count()
        self._waiting, self._taken = f"{name}-waiting".encode(), f"{name}-taken".encode()
        self._history = History(stage, [self._waiting, self._taken])

    async def produce(self) -> None:
        while self._stage.is_faulty:
            jobs = [f"job-{next(self._numbers):016}" for _ in range(self._draw.choice((1, 1, 2, 9)))]
            await self._history.send(await self._gateways.pick(), words("RPUSH", self._waiting, *jobs))
            await self._stage.think()
            await self._stage.think()

    async def consume(self) -> None:
        pops = words("BLPOP", self._waiting, "0.8"), words("BLMOVE", self._waiting, self._taken, "LEFT", "RIGHT", "0.8")
        while self._stage.is_faulty:
            await self._history.send(await self._gateways.pick(), self._draw.choice(pops))
            await self._stage.think()

    async def check(self) -> None:
        """Give the verdicts."""
        history = self._history
        await history.insist(self._gateways, *(words("RPUSH", key, b"last-" + key) for key in history.keys))
        lists = await history.insist(self._gateways, *(words("LRANGE", key, 0, -1) for key in history.keys))
        self._stage.report.verdict("jobs", problem_with_jobs(history.calls, chain(*lists)))
        history.logs[self._taken] = lists[1]
        history.check()


def problem_with_jobs(calls: Iterable[Call], left: Iterable[bytes]) -> str:
    """Return which jobs are surplus or lost, or an empty string. `left` has the jobs that are still in a list.

    A push without a reply may count or not. A job may be missing only for each BLPOP whose reply was lost.
    """
    found, sent, pushed, unanswered = Counter(left), Counter[bytes](), Counter[bytes](), 0
    for call in calls:
        for name, _, *jobs in () if call.is_refused else call.commands:
            if name == b"RPUSH":
                sent.update(jobs)
                pushed.update(jobs if call.replies else ())
            elif name == b"BLPOP" and call.replies is None:
                unanswered += 1
            elif name == b"BLPOP" and call.replies is not None and call.replies[0] is not None:
                found[call.replies[0][1]] += 1
    if surplus := found - sent:
        return f"these jobs were handed out more often than pushed: {sorted(surplus)}"
    lost = sorted((pushed - found).elements())
    return f"{unanswered} pops have no reply, but {lost} are gone" * (len(lost) > unanswered)


async def run(stage: Stage) -> None:
    """Check that no acknowledged job is lost or handed out twice."""
    cluster = Cluster(stage)
    gateways = Gateways(cluster)
    queues = [_Queue(stage, gateways, name) for name in ("mail", "video")]
    await cluster.amid_faults(*(work() for queue in queues for work in (queue.produce, queue.consume, queue.consume)))
    await asyncio.sleep(1)  # The last pops end.
    for queue in queues:
        await queue.check()
    await check_pages(cluster)
