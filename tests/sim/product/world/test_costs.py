"""With `costs`, work takes the time that arithmetic gives, and runs stay repeatable."""

import asyncio
import contextlib
import time
from functools import partial

import pytest

import sim
from quorumcache import OutcomeUnknown, Unavailable
from sim.programs import calibration


async def writes(cluster, clients=1, tasks=1):
    """Return the milliseconds of a round in which each task of each client writes once."""
    caches = [await cluster.client() for _ in range(clients)]
    await asyncio.sleep(0.3)  # Nodes greet each other first.
    began_s = time.monotonic()
    for step in range(10):
        await asyncio.gather(*(x.set(f"{step} {n} {k}", b"v") for n, x in enumerate(caches) for k in range(tasks)))
    return (time.monotonic() - began_s) * 100


def run_of(costs, clients=1, tasks=1, **settings):
    program = partial(writes, clients=clients, tasks=tasks)
    return sim.run(program=program, costs=costs, round_trip_ms=0.01, faults=0, **settings)


@pytest.mark.parametrize(
    ("costs", "settings", "round_ms"),
    [
        ({"batch_us": 1000}, {}, 2),
        ({"batch_us": 1000}, {"tasks": 8}, 2),
        ({"batch_us": 1000}, {"clients": 3}, 6),
        ({"batch_us": 1000}, {"cores": 1}, 8),
        ({"batch_us": 1000}, {"cores": 2}, 4),
        ({"write_us": 1000}, {"tasks": 8}, 16),
        ({"frame_us": 1000}, {}, 4),
        ({"sign_us": 1000}, {}, 2),
        ({"client_write_us": 1000}, {"tasks": 4}, 4),
        ({"sync_us": 5000}, {"cores": 1}, 10),
    ],
)
def test_a_write_pays_for_its_two_requests_at_each_node(costs, settings, round_ms: float) -> None:
    assert run_of(costs, **settings).value == pytest.approx(round_ms, rel=0.1)


def test_each_client_has_its_own_core_and_waiting_writes_share_a_sync() -> None:
    assert run_of({"call_us": 2000}, clients=6).value < 2 * 2.2
    assert run_of({"sync_us": 5000}, clients=6).value < 4 * 5.2


def test_a_rack_has_a_limit_and_tables_show_who_is_busy() -> None:
    run = run_of("reference", tasks=64)
    assert 64_000 / run.value < 20_000
    assert list(run.processes["process"]) == ["n0", "n1", "n2", "n3", "client 1"]
    row = run_of({"batch_us": 1000}, cores=2).summary()
    assert (row["node_busy"], row["client_busy"]) == (pytest.approx(0.02 / row["virtual_s"], rel=0.1), 0)


def test_a_sweep_with_costs_replays_and_more_nodes_share_the_work() -> None:
    table = sim.sweep({"nodes": [4, 12]}, [0], program=writes, costs={"write_us": 1000}, faults=0, jobs=1)
    assert table["node_busy"][1] < table["node_busy"][0]
    assert not sim.replay(table, code=[writes], jobs=1)["differs"].any()


def test_faults_stop_busy_processes_and_their_threads() -> None:
    async def program(cluster):
        times_s = []

        def worker():
            cache = cluster.sync_client()
            while time.monotonic() < 6:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    cache.set("key", b"value")
                    times_s.append(time.monotonic())

        await sim.process(worker)
        return {int(at_s) for at_s in times_s if at_s % 1 > 0.3}

    story = "at 1 s kill client 1 n0; at 2 s heal; at 3 s pause client 1; at 4 s heal; at 4 s pause n1 n2; at 5 s heal"
    assert sim.check(program, [0], timeline=story, costs={"batch_us": 20_000}, cores=2) == [{0, 2, 5}]


@pytest.mark.parametrize(
    "settings",
    [{"cores": 2}, {"costs": "mine"}, {"costs": {"sign_us": -1}}, {"costs": {"sing_us": 1}}, {"memory_mib": 0}],
)
def test_a_setting_without_meaning_is_refused(settings) -> None:
    with pytest.raises(sim.BadSetting):
        sim.run(program=writes, **settings)


@pytest.mark.parametrize("settings", [{"costs": 5}, {"cores": 1.5}, {"memory_mib": "1"}, {"memory_mib": 0.25}])
def test_the_constructor_refuses_sizes_that_cannot_run(settings) -> None:
    with pytest.raises(sim.BadSetting, match=next(iter(settings))):
        sim.SimConfig(program=writes, **{"costs": "reference", **settings})


def test_the_loads_of_the_measurement_tell_all_costs_apart() -> None:
    costs = vars(sim.Costs.reference())
    works = [work for load in calibration._LOADS for work in calibration._work_of(load)]
    times_us = [sum(count * costs[name] for name, count in work.items()) for work in works]
    found = calibration.fit(works, times_us, {name: costs[name] for name in ("sign_us", "verify_us")})
    assert vars(found) == pytest.approx(costs, rel=0.01, abs=1e-6)


@pytest.mark.thorough
def test_costs_are_measured_on_real_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calibration, "_PASSES", 1)
    monkeypatch.setattr(calibration, "_LOAD_S", 0.05)
    costs = sim.measure_costs("sqlite")
    assert min(costs.sign_us, costs.verify_us, costs.sync_us) > 0
