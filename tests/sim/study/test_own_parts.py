"""Users' lies, writers, workloads, faults and checkers take part in runs, and change no other run."""

import random
from collections.abc import Iterator
from dataclasses import fields
from functools import partial
from typing import Any

import pytest

import sim
from quorumcache.testing.behaviours import LIES
from sim import messages as m
from sim.protocol.adversary.lies import REAL_LIES
from sim.protocol.adversary.schemes import SCHEMES
from sim.protocol.engine.own_parts import plan_for
from sim.protocol.engine.plan import plan_of
from sim.protocol.shrink import shrink
from sim.study.options import Settings

SMALL = sim.SimConfig(operations=20, features=(), liars=0, byzantine_writers=0, keys=1)


def my_stale(node: sim.Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    return REAL_LIES["stale"](node, source, request, honest)


def my_subset(writer: sim.ByzantineWriter) -> None:
    SCHEMES["subset"](writer)


def calling(*calls: Any) -> sim.Workload:
    return lambda draw: calls


def test_own_functions_give_the_same_run_as_the_included_ones_that_they_copy() -> None:
    config = SMALL.but(liars=1, byzantine_writers=1)
    own = sim.run(config, 3, lies=[my_stale], writer_attacks=[my_subset])
    during = own.raw.healed_us - own.raw.start_us
    same, other = (sim.run(config, 3, lies=[lie], writer_attacks=["subset"]).messages for lie in ("stale", "silent"))
    assert own.messages[own.messages["sent_us"] < during].equals(same[same["sent_us"] < during])
    assert not own.messages.equals(other)
    assert set(own.lies["lie"]) == {"my_stale"}


def test_nodes_with_an_own_lie_tell_no_other() -> None:
    """False listings and repairs would show up as harm that the user's lie did not do."""
    run = sim.run(SMALL, lies=[lambda *given: given[-1]], liars=3, beyond_f=True, features=["repair"])
    assert not run.violations
    assert run.lies.empty


def test_the_parameters_of_an_own_part_are_columns_of_a_sweep() -> None:
    loads = [partial(sim.steady, seconds=0.1, rate=rate) for rate in (50, 200)]
    table = sim.sweep({"workload": loads}, [0], faults=0, features=[], jobs=1)
    assert list(table["rate"]) == [50, 200]
    assert table["ops"][0] < table["ops"][1]


def test_own_functions_do_not_change_what_seeds_draw() -> None:
    before = [plan_of(sim.SimConfig(), seed) for seed in range(5)]
    sim.run(SMALL, liars=1, lies=[my_stale], operations=1)
    assert [plan_for(sim.SimConfig(), seed) for seed in range(5)] == before
    assert "my_stale" not in sim.SimConfig().known_lies


def test_each_setting_is_a_typed_keyword() -> None:
    assert set(Settings.__annotations__) == {x.name for x in fields(sim.SimConfig) if not x.name.startswith("own_")}


def test_the_constructor_and_but_take_the_same_functions() -> None:
    config = sim.SimConfig(lies=(my_stale, "slow"))
    assert config == sim.SimConfig().but(lies=[my_stale, "slow"]) == config.but(nodes=4)
    assert config.but(lies=["slow"]).own_lies == ()


@pytest.mark.parametrize("lie", [kind.name for kind in LIES])
def test_each_lie_of_real_nodes_is_told_under_its_name_and_does_no_harm(lie: str) -> None:
    load = partial(sim.steady, rate=100, keys=1)
    run = sim.run(timeline=f"at 50 ms let n0 lie {lie}; at 300 ms end", workload=load, clients=2)
    assert not run.violations
    assert run.lies["time_us"].between(50_000, 300_000).all()
    assert set(run.lies["lie"]) == ({lie} - {"lying-listing"})  # The workload lists no keys.


def test_a_timeline_stops_calls_exactly_while_too_many_nodes_are_away() -> None:
    story = "at 0.2 s kill n0; at 0.2 s pause n1; at 0.4 s heal n1; at 0.6 s cut n2; at 0.7 s heal; at 1 s wipe n3"
    run = sim.run(timeline=f"{story}; at 1.1 s end")
    assert not run.violations
    assert [tuple(row) for row in run.faults.to_numpy()] == [
        (200_000, 700_000, "kill", "n0", ""),
        (200_000, 400_000, "pause", "n1", ""),
        (600_000, 700_000, "cut", "n2", ""),
        (1_000_000, 1_100_000, "wipe", "n3", ""),
    ]
    ends = run.ops["end_us"]
    assert not (ends.between(205_000, 400_000) | ends.between(605_000, 700_000)).any()
    assert ends.between(400_000, 405_000).any()
    assert set(run.states.query("state == 'recovering'")["node"]) == {3}


def test_a_failing_run_with_a_timeline_can_be_made_smaller() -> None:
    class NoWrites(sim.Checker):
        name = "no writes"

        def ended(self, op: sim.Op) -> None:
            if op.kind == "write":
                self.fail("a write")

    run = sim.run(timeline="at 0 s corrupt n1", checkers=[NoWrites])
    assert shrink(run.config, 0, run.raw).plan.lies == ((),)


def test_an_own_fault_can_change_a_lie() -> None:
    def two_lies(stage: sim.Stage) -> Iterator[float]:
        for lie in ("silent", "forged-stamp"):
            stage.lie(stage.byzantine[0], lie)
            yield 0.05

    run = sim.run(SMALL, liars=1, faults=[two_lies])
    assert list(run.faults["detail"]) == ["silent", "forged-stamp"]
    assert run.faults["end_us"][0] == 50_000


def test_deletes_and_expiries_of_a_workload_raise_no_false_alarm() -> None:
    def load(draw: random.Random) -> Iterator[sim.Call]:
        for tick in range(60):
            yield sim.Call(tick / 50, draw.choice(("fetch", "read", "delete")), "k", client=1, ttl_s=0.01)

    run = sim.run(faults=0, features=[], workload=load)
    assert not run.violations
    during = run.ops.query("phase == 'faults'")
    assert set(during["client"]) == {1}
    assert set(during["kind"]) == {"read", "write", "delete"}


def test_a_rule_is_switched_off_for_one_run_and_for_its_trace() -> None:
    config = SMALL.but(liars=1, lies=["forged"])
    before = sim.run(config).digest
    broken = sim.run(config, mutant="quorum-2f")
    assert broken.trace.run.digest == broken.digest != before == sim.run(config).digest


def stale(*_arguments: object) -> str:
    return "no reply"


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"lies": [stale]}, "the name 'stale' is taken"),
        ({"lies": [lambda: 1, lambda: 2]}, "is taken"),
        ({"lies": my_stale}, "not a list"),
        ({"lies": [partial(stale)], "liars": 1}, "has to return a reply or None"),
        ({"checkers": [sim.Checker]}, "that has a `name`"),
        ({"mutant": "none"}, "there is no mutant"),
        ({"faults": [lambda stage: [0]]}, "seconds above 0"),
        ({"faults": [lambda stage: stage.cut("n9")]}, "there is no node"),
        ({"faults": [lambda stage: stage.lie("n1", "stale")]}, "is correct and cannot lie"),
        ({"workload": "trace.csv"}, "use sim.CacheTrace"),
        ({"workload": calling()}, "has no calls"),
        ({"workload": lambda draw: None}, "has to return or yield calls"),
        ({"workload": calling((0, "read", "k"))}, "not a Call"),
        ({"workload": calling(sim.Call(2, "read", "k"), sim.Call(1, "read", "k"))}, "order of time"),
        ({"workload": calling(sim.Call(float("nan"), "read", "k"))}, "must be numbers"),
        ({"workload": calling(sim.Call(0, "read", "k", client=5))}, "from 0 to 4"),
        ({"timeline": "at 1 s corrupt n0; at 2 s heal; at 3 s corrupt n1"}, "more than f = 1"),
        ({"timeline": "at 1 s corrupt n0", "liars": 2, "beyond_f": True}, "leave out `liars=2`"),
    ],
)
def test_a_mistake_gets_a_clear_error(settings: Any, says: str) -> None:
    with pytest.raises(sim.BadSetting.__base__, match=says):
        sim.run(SMALL, **settings)


def test_a_seed_in_the_place_of_the_settings_gets_a_clear_error() -> None:
    with pytest.raises(sim.BadSetting, match=r"run\(seed=7\)"):
        sim.run(1)
