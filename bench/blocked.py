"""How long an abandoned write blocks an exact key while one of four nodes is down.

Real clients and nodes run on virtual time with the default timers, and other writes keep the shards busy.
"""

import argparse
import asyncio
import itertools
from dataclasses import replace
from typing import Any, Final

from quorumcache import Client, OutcomeUnknown, Unavailable
from sim.base.clock import World
from sim.base.patches import Patches
from sim.base.self_check import SelfCheck
from sim.machines.environment import replace_machine
from sim.machines.nodes import NodeProgram
from sim.product.plan import plan_of
from sim.product.report import Report, Result
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

#: The abandoned call -> for each node, the requests of the dying worker that never arrive.
LOST: Final = {
    "incr": (("Commit",), ("Commit",), ("Lock", "Commit"), ("Lock", "Commit")),
    "delete": ((), (), ("Commit",), ("Commit",)),
}
#: A write can finish the abandoned call, and so prevent the block. So each wait has a key of its own.
_WAITS_S: Final = range(10, 121, 5)
_ROUNDS: Final = 8


def blocked_waits_s(call: str, rounds: int) -> list[int]:
    """Return the times after an abandoned `call` at which the next write of its key has failed."""
    world = World(1)
    patches = Patches()
    stage = Stage(world, replace(plan_of(0), latency_us=400), Report(world, Result(1, "blocked"), None), patches)

    @patches.around(NodeProgram, "_answer")
    def lossy(answer: Any, node: NodeProgram, session: Any, requests: list[Any]) -> Any:
        lost = LOST[call][node.node.index] if session[0].peer.process.name == "worker" else ()
        return answer(node, session, [each for each in requests if not type(each).__name__.startswith(lost)])

    restore = replace_machine(patches, world, stage.network, world.random("product"))
    patches.set(SelfCheck, "is_on", False)
    try:
        task = stage.spawn(_play(stage, call, rounds))
        while not task.done():
            world.run_until(world.now_us + 1_000_000)
        return task.result()
    finally:
        stage.end()
        restore()
        patches.undo()


async def _play(stage: Stage, call: str, rounds: int) -> list[int]:
    cluster = Cluster(stage, has_real_times=True, max_skew_us=1_000_000)
    for number, node in enumerate(cluster.nodes):  # Real nodes do not compare in step.
        node.process.pause(number * 2_700_000)
    await asyncio.sleep(10)
    stage.spawn(_keep_busy(cluster.client()))
    cluster.nodes[3].process.kill()
    exact = cluster.client(namespace="exact")

    async def abandon(keys: list[str]) -> None:
        await asyncio.gather(*map(getattr(cluster.client(namespace="exact"), call), keys))

    blocked: list[int] = []
    for number in range(rounds):
        keys = [f"{number} {wait_s}" for wait_s in _WAITS_S]
        await asyncio.sleep(17)
        if call == "delete":
            await asyncio.gather(*map(exact.incr, keys))
        worker = stage.process("worker")
        worker.create_task(abandon(keys))
        stage.director.call_later(2, worker.kill)
        failed = await asyncio.gather(*(_fails_after(exact, *each) for each in zip(keys, _WAITS_S, strict=True)))
        blocked += itertools.compress(_WAITS_S, failed)
    return blocked


async def _keep_busy(client: Client) -> None:
    for number in itertools.count():
        await client.set_many({f"page {number} {part}": b"x" for part in range(3)}, ttl=3)
        await asyncio.sleep(2)


async def _fails_after(exact: Client, key: str, wait_s: int) -> bool:
    await asyncio.sleep(wait_s)
    try:
        await exact.incr(key)
    except Unavailable, OutcomeUnknown:
        return True
    return False


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    for call in LOST:
        waits_s = blocked_waits_s(call, _ROUNDS)
        span = f", which began {min(waits_s)} to {max(waits_s)} s later" if waits_s else ""
        print(f"after an abandoned {call}, {len(waits_s)} of {_ROUNDS * len(_WAITS_S)} writes failed{span}", flush=True)


if __name__ == "__main__":
    main()
