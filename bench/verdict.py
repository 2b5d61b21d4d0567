"""`python -m bench.verdict`: the CPU time and memory that a verdict takes, for 10,000 and 100,000 calls.

It records one round of real calls, and gives that round to the judge again and again. In each round, one set gains a
fresh member, and another set gains and loses one.
"""

import asyncio
import dataclasses
import time
import tracemalloc
from functools import partial

from msgspec.structs import replace

from quorumcache.core.client.outcome import Outcome
from quorumcache.core.config import Configuration
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.testing import LocalCluster
from quorumcache.testing.history import Verdict
from quorumcache.testing.judge import Judge
from quorumcache.testing.recording_runner import Asked, End, RecordingRunner

_FRESH = b"00000000"


class _Round(list[tuple[Asked, Outcome]]):
    def now_us(self) -> int:
        return 0

    def begin(self, asked: Asked, start_us: int) -> End:
        return lambda outcome: self.append((asked, outcome))


async def sample() -> tuple[Configuration, _Round]:
    """Return a round of calls whose results stay right if it is repeated."""
    calls = _Round()
    async with LocalCluster() as cluster, await cluster.client() as cache:
        operations = operations_of(cache)
        operations.connection.wrap_runner = partial(RecordingRunner, calls)
        operations._run_with(operations._direct)
        await cache.set("k", b"v")
        await cache.get("k")
        for amount in (1, -1):
            await cache.counter("k", ttl=3600).add(amount)
            await cache.counter("k").value()
        await cache.set_("growing").add(_FRESH)
        await cache.set_("k").add(_FRESH)
        await cache.set_("k").size()
        await cache.set_("k").remove(_FRESH)
        await cache.map_("k").set("a", b"v")
        await cache.map_("k").items()
    return cluster.configuration, calls


def judge(configuration: Configuration, calls: _Round, count: int) -> Verdict:
    """Return the verdict on `count` calls."""
    judging = Judge(configuration, lambda: 0)
    writer = configuration.writers[0]
    for number in range(count):
        turn, position = divmod(number, len(calls))
        asked, outcome = calls[position]
        if _FRESH in asked.slot:
            slot = asked.slot.replace(_FRESH, b"%08d" % turn)
            asked = dataclasses.replace(asked, slot=slot, request=replace(asked.request, slot=slot))
        judging.begin(number, writer.name, writer.key, asked)(outcome)
    return judging.snapshot(count)()


def main() -> None:
    """Print a line for each number of calls."""
    configuration, calls = asyncio.run(sample())
    for count in (10_000, 100_000):
        began_s = time.process_time()
        verdict = judge(configuration, calls, count)
        took_s = time.process_time() - began_s
        tracemalloc.start()
        judge(configuration, calls, count)
        peak_mb = tracemalloc.get_traced_memory()[1] / 1e6
        tracemalloc.stop()
        print(f"{count:,} calls: {took_s:.2f} s, {peak_mb:.1f} MB, {verdict.unjudged} not judged")


if __name__ == "__main__":
    main()
