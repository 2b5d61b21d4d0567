"""The client's shortcuts give the same results as the general code, for random inputs."""

import asyncio
import random

from quorumcache.core.client.fields.range_read import RangeToken
from quorumcache.core.client.outcome import NO_PERMISSION, UNAVAILABLE, Failed, Found, Missed, Written
from quorumcache.core.client.transaction.runner import Callback
from quorumcache.driver.pipeline import begin_reads, run_pipeline
from quorumcache.driver.runtime.requests import ReadSlot
from quorumcache.testing import LocalCluster
from tests.support.cluster import Cluster


async def test_begin_reads_gives_the_outcomes_of_a_pipeline() -> None:
    draw = random.Random(1)
    async with LocalCluster(f=0, tls=False) as cluster, await cluster.client() as client:
        await client.set_many({f"k{number}": draw.randbytes(number) for number in range(10)})
        space = client._operations
        for _ in range(20):
            slots = [space.slot(f"k{draw.randrange(15)}") for _ in range(draw.randint(1, 30))]
            receiver = asyncio.get_running_loop().create_future()
            assert begin_reads(space, slots, receiver)
            assert await receiver == await run_pipeline(space, [ReadSlot(slot) for slot in slots])
            assert space.engine.window.count == 0


def test_the_shortcut_for_one_token_gives_the_same_outcome_as_the_general_code() -> None:
    """`Coordinator.finish` has a shortcut for a single token, which two tokens never take."""
    draw, core = random.Random(2), Cluster().client().core
    taken: list[object] = []
    for _ in range(200):
        failed = Failed(draw.choice([UNAVAILABLE, NO_PERMISSION]), "why")
        outcome = draw.choice([Found(draw.randbytes(120), b"v"), Missed(3), Written(draw.randbytes(48)), failed])
        token = draw.choice([object(), Callback(taken.append), RangeToken.__new__(RangeToken)])
        results = []
        for count in (1, 2):
            core.done, core.ranges_done, taken[:] = [], [], []
            core.finish([token] * count, outcome)
            results.append([[each for _, each in core.done], [each for _, each in core.ranges_done], list(taken)])
        assert any(results[0])
        assert [2 * each for each in results[0]] == results[1]
