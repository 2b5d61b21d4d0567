"""An outage costs as many calls as its length says, whether a seed has drawn it or a timeline names it."""

import pytest

import sim


def reads_for_ten_seconds(draw):
    return [sim.Call(0.05 + tick / 10, "read", "key", 0) for tick in range(100)]


@pytest.mark.parametrize("system", [{}, {"majority": True}])
def test_drawn_crashes_cost_as_many_calls_as_the_same_crashes_in_a_timeline(system):
    world = {"round_trip_ms": 10, "workload": reads_for_ten_seconds, "clients": 1, **system}
    runs = (sim.run(seed=seed, features=["crash"], faults=5, **world) for seed in range(1, 10))
    drawn = next(run for run in runs if run.summary()["available"] < 0.9)
    events = [(each.start_us, f"kill {each.target}") for each in drawn.faults.itertuples()]
    events += [(each.end_us, f"heal {each.target}") for each in drawn.faults.itertuples()]
    timeline = "; ".join(f"at {at_us / 1000:.3f} ms {event}" for at_us, event in sorted(events))
    named = sim.run(seed=drawn.seed, timeline=timeline, **world)
    assert drawn.summary()["available"] == pytest.approx(named.summary()["available"], abs=0.03)


def test_a_short_outage_does_not_use_up_all_calls():
    """Calls are refused from 0.7 to 0.8 s, in a run of 3 s."""

    def outage(stage):
        yield 0.2
        stage.kill("n0", "n1")
        yield 0.6
        stage.heal()

    run = sim.run(key_type="counter", faults=[outage], clients=1, operations=200, round_trip_ms=10)
    assert run.summary()["available"] == pytest.approx(0.96, abs=0.02)


def test_a_table_tells_which_rate_of_loss_the_seed_chose():
    for seed in (0, 2):
        run = sim.run(seed=seed, features=["loss"], round_trip_ms=10, clients=1, operations=40)
        lost = run.messages[run.messages["sent_us"] < 1e6]["lost"].mean()
        assert run.summary()["chosen_loss"] == pytest.approx(lost, abs=0.04)
