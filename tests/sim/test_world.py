"""Simulated clocks wake up exactly on time, and a run stops if its time stands still."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

import sim
from sim.base.clock import Stopwatch, World
from sim.protocol import scenarios
from sim.protocol.results import run


@given(
    drift_ppm=st.integers(-200_000, 200_000),
    origin_us=st.integers(0, 1 << 50),
    wait_us=st.integers(1, 10**12),
    bound_us=st.integers(0, 10**9),
)
def test_a_stopwatch_names_the_exact_moment_at_which_it_shows_a_time(
    drift_ppm: int, origin_us: int, wait_us: int, bound_us: int
) -> None:
    """A drifting clock names the exact moment at which it will show a given time."""
    world = World(1)
    watch = Stopwatch(world, origin_us, drift_ppm, bound_us)
    wanted_us = watch.read_us() + wait_us
    due_us = watch.when_us(wanted_us)
    world.now_us = due_us
    assert watch.read_us() >= wanted_us
    world.now_us = due_us - 1
    assert watch.read_us() < wanted_us


@pytest.mark.parametrize("drift_ppm", [-200, 200])
def test_a_stopwatch_drifts_only_up_to_its_bound(drift_ppm: int) -> None:
    world = World(1)
    watch = Stopwatch(world, 0, drift_ppm, 50_000)
    world.now_us += 3600 * 10**6
    assert abs(watch.read_us() - 3600 * 10**6) == 50_000


@pytest.mark.thorough
def test_an_idle_hour_without_faults_is_no_violation() -> None:
    calls = [sim.Call(0, "write", "a", ttl_s=3600), sim.Call(3601, "fetch", "a")]
    assert not sim.run(workload=lambda draw: calls, faults=0, seed=1).raw.violations


def test_a_run_stops_if_endless_events_keep_its_time_from_advancing() -> None:
    world = World(1)

    def again(first: object, second: object) -> None:
        world.at(world.now_us, again)

    world.at(world.now_us, again)
    world.run_until(world.now_us + 1)
    assert world.stuck
    assert world.stopped


def test_early_wake_ups_do_not_stop_time() -> None:
    """A client that wakes one microsecond too early, again and again, must not stop time."""
    found = run(scenarios.load("regions"), 1)
    assert not found.violations
    assert found.end_us - found.start_us > 10_000_000
