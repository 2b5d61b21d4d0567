"""Cached functions whose source changes. Each change is followed by `invalidate`."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from typing import Any, Final

from quorumcache.client import Client
from sim.product.cluster import Cluster
from sim.product.plan import log_uniform
from sim.product.process import current
from sim.product.programs import Programs
from sim.product.stage import Stage

_ROWS: Final = 2


async def run(stage: Stage) -> None:
    """Check that the cache never shows a result that is older than a completed `invalidate`."""
    cluster, draw, report = Cluster(stage), stage.world.random("workload"), stage.report
    namespace, lock = draw.choice(("default", "exact")), draw.choice((None, "exact"))
    # Row -> its version in the source, and the version at the last completed `invalidate`.
    versions, invalidated = Counter[int](), Counter[int]()

    def setup(client: Client) -> Any:
        @client.namespace(namespace, serializer="json").cached(
            ttl=30, key=lambda row: f"row{row}", lock=lock, lock_ttl=1
        )
        async def load(row: int) -> tuple[int, str]:
            version = versions[row]
            report.event(f"{current().name} loads version {version} of row {row}", "loads")
            await asyncio.sleep(log_uniform(draw, 0.001, 3))
            return version, current().name

        return load

    async def read(row: int, load: Any) -> None:
        least = invalidated[row]
        version, loaded_by = await load(row)
        report.event(text := f"{current().name} gets version {version} of row {row} from {loaded_by}")
        # A call may share a load that is running in its own process. That result does not come from the cache.
        is_old = version < least and loaded_by != current().name
        report.verdict("cached", f"{text}, although the call began after the invalidation for {least}" * is_old)

    async def change(row: int, load: Any) -> None:
        versions[row] = version = versions[row] + 1
        await load.invalidate(row)
        invalidated[row] = max(invalidated[row], version)
        report.event(f"{current().name} has invalidated row {row} for version {version}")

    async def use() -> None:
        while stage.is_faulty:
            await programs.call(partial(draw.choice((read, read, change)), draw.randrange(_ROWS)))
            await stage.think()

    programs = Programs(cluster, setup)
    stage.start_faults()
    cluster.start_faults()
    await asyncio.gather(*(use() for _ in range(6)))
    await stage.healed()
    for row in [*range(_ROWS)] * 3:
        await programs.insist(partial(read, row))
