"""Measures which share of the processor time goes into metrics, in the client and in the nodes.

That share is smaller than the noise between two runs. So the program times the counting functions themselves, under
real load. The nodes are processes, with f = 1 and values of 128 bytes.

    python -m bench metrics [--seconds S] [--no-tls] [--json PATH]
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import arguments, processor_s, run_loop, running_cluster, write_json
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.statistics import Statistics
from quorumcache.net.answers import Answers
from quorumcache.net.peers import open_http
from quorumcache.node import RunningNode
from quorumcache.ops.survey import survey
from quorumcache.wire.keys import SigningKey

SCRAPES = 50
spent_s = 0.0
KEYS = 2_000


async def measure(operation: Callable[[str], Awaitable[object]], tasks: int, seconds: float) -> int:
    """Return how many operations this many tasks complete."""
    end_s = time.perf_counter() + seconds

    async def work(task: int) -> int:
        count = 0
        while time.perf_counter() < end_s:
            await operation(f"k{(task * 31 + count * 7) % KEYS}")
            count += 1
        return count

    return sum(await asyncio.gather(*(work(task) for task in range(tasks))))


def add_stopwatch(kind: type, name: str, without: Callable[..., object] = lambda *_: None) -> None:
    """Wrap the method `name` of `kind`, so that each call adds its processor time to `spent_s`.

    The time of one call of `without` is subtracted: it stands for the work that is needed without metrics too.
    """
    method, clock = getattr(kind, name), time.thread_time

    def timed(*given: Any) -> Any:
        global spent_s
        without(*given)
        clock()  # The first calls are slow, because their code is not in the processor's cache.
        first_s = clock()
        without(*given)
        second_s = clock()
        result = method(*given)
        third_s = clock()
        spent_s += (third_s - second_s) - (second_s - first_s)
        return result

    setattr(kind, name, timed)


async def run(signed: SignedConfiguration, writer: SigningKey, pids: list[int], seconds: float) -> dict[str, float]:
    """Return the figures by their descriptions."""
    configuration, figures = signed.configuration, {}

    async def times() -> list[float]:
        at_nodes_s = sum(report.status["spent_s"] for report in await survey(configuration, timeout_s=10))
        return [spent_s, time.process_time(), at_nodes_s, processor_s(pids)]

    async with await Client.connect(signed, key=writer) as client, open_http() as http:
        await client.set_many({f"k{i}": b"v" * 128 for i in range(KEYS)})
        for name, operation in (("get", client.get), ("set", partial(client.set, value=b"w" * 128))):
            for tasks in (1, 64):
                before = await times()
                await measure(operation, tasks, seconds)
                used = [after - earlier for earlier, after in zip(before, await times(), strict=True)]
                figures[f"{name}, {tasks} at a time: % of the client's time"] = 100 * used[0] / used[1]
                figures[f"{name}, {tasks} at a time: % of the nodes' time"] = 100 * used[2] / used[3]
        url = f"{'https' if configuration.tls else 'http'}://{configuration.nodes[0].address}/metrics"
        before_s = processor_s(pids[:1])
        for _ in range(SCRAPES):
            async with http.get(url, ssl=False, raise_for_status=True) as page:
                await page.read()
        figures["one scrape: ms of a node"] = 1000 * (processor_s(pids[:1]) - before_s) / SCRAPES
        before_s = processor_s(pids)
        await asyncio.sleep(seconds)
        figures["idle, with pings and upkeep: % of a core for a node"] = 25 * (processor_s(pids) - before_s) / seconds
    return figures


if __name__ == "__main__":
    options = arguments(__doc__).parse_args()
    add_stopwatch(Statistics, "sending", lambda *_: now_us())  # The engine needs the time in any case.
    add_stopwatch(Statistics, "ended")
    with running_cluster(tls=options.tls) as cluster:
        results = run_loop(run(*cluster, options.seconds))
    for description, figure in results.items():
        print(f"{figure:5.2f}  {description}")
    write_json(options.json, results)
elif __name__ == "__mp_main__":  # A node's process.
    add_stopwatch(Answers, "_count_durations")
    status = RunningNode.status
    RunningNode.status = lambda node: status(node) | {"spent_s": spent_s}
