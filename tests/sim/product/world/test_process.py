"""A simulated process stops between two callbacks, while the clock goes on."""

import asyncio
from contextlib import suppress

import pytest

from sim.base.clock import START_US, World
from sim.machines.process import CALLBACK, Process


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


@pytest.mark.parametrize("is_awaited", [True, False])
def test_an_error_just_before_a_kill_is_a_crash_only_if_no_caller_waits_for_it(is_awaited: bool) -> None:
    async def fail() -> None:
        process.kill()
        raise ValueError("not found")

    async def call() -> None:
        task = process.create_task(fail())
        task.add_done_callback(set().discard)
        with suppress(ValueError):
            await (task if is_awaited else asyncio.sleep(1))

    world, crashes = World(0), []
    process = Process(world, "caller", 1, 0, lambda text, error: crashes.append(str(error)))
    process.create_task(call())
    world.run_until(START_US + 10_000_000)
    process.end()
    assert crashes == ([] if is_awaited else ["not found"])


def test_a_set_of_tasks_has_the_same_order_in_each_run() -> None:
    def order(process: Process) -> tuple[int, ...]:
        tasks = [process.create_task(asyncio.sleep(1)) for _ in range(50)]
        process.end()
        return tuple(map(tasks.index, set(tasks)))

    processes = [Process(World(0), "sleeper", 1, 0, print) for _ in range(5)]
    assert len(set(map(order, processes))) == 1
