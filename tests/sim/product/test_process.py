"""A simulated process stops between two callbacks, while the clock goes on."""

import asyncio

from sim.product.process import CALLBACK, Process
from sim.world.clock import START_US, World


def counting(world: World, seen: list[object]) -> Process:
    async def count() -> None:
        try:
            for _ in range(3):
                await asyncio.sleep(1)
                seen.append(round(process.time()))
        finally:
            seen.append("finally")

    process = Process(world, "counter", 1, 0, lambda text, error: seen.append(error))
    process.create_task(count())
    return process


def test_a_paused_process_goes_on_at_a_later_time() -> None:
    world, seen = World(0), []
    process = counting(world, seen)
    process.after(3, CALLBACK, lambda: process.pause(3600_000_000))
    world.run_until(START_US + 4000_000_000)
    assert seen == [1, 3601, 3602, "finally"]


def test_a_killed_process_runs_no_finally_block() -> None:
    world, seen = World(0), []
    process = counting(world, seen)
    process.after(3, CALLBACK, process.kill)
    world.run_until(START_US + 10_000_000)
    assert seen == [1]
    process.end()
