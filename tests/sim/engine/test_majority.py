"""The baseline is a correct majority quorum as long as nodes only crash. One liar breaks it, but not our protocol."""

import random

import pytest

import sim
from sim.protocol.engine import majority

CRASHES = [
    "loss",
    "lateness",
    "duplication",
    "partition",
    "one_way",
    "crash",
    "slow",
    "client_crash",
    "delete",
    "expire",
]


def crashing(seed: int) -> sim.Study:
    return sim.run(seed=seed, majority=True, nodes=3, liars=0, operations=100, keys=1, features=CRASHES)


def write_write_read(_draw: random.Random) -> list[sim.Call]:
    return [sim.Call(0.1, "write", "k"), sim.Call(0.3, "write", "k"), sim.Call(1.1, "read", "k")]


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 20))])
def test_it_is_linearizable_under_crashes_and_a_bad_network(seed: int) -> None:
    run = crashing(seed)
    assert run.violations == []
    assert any(op.kind == "read" and op.outcome == "ok" for op in run.raw.ops)
    assert set(run.messages["kind"]) == {"ReadFull", "ReadFullReply", "Commit", "CommitReply"}


def test_the_checkers_catch_a_write_that_ignores_the_highest_stamp(monkeypatch: pytest.MonkeyPatch) -> None:
    entry_of = majority._entry_of
    monkeypatch.setattr(majority, "_entry_of", lambda op, _time_us: entry_of(op, 1))
    assert any(crashing(seed).violations for seed in range(5))


def test_it_needs_two_of_three_nodes() -> None:
    config = sim.SimConfig(majority=True, nodes=3, op_time_ms=500)
    outcomes = [
        [op.outcome for op in sim.run(config, timeline=story, workload=write_write_read).raw.ops]
        for story in ("at 0 s kill n0; at 2 s end", "at 0.2 s kill n0 n1; at 1 s heal; at 2 s end")
    ]
    assert outcomes == [["ok", "ok", "ok"], ["ok", "failed", "ok"]]


@pytest.mark.parametrize(("lie", "checker"), [("forged-value", "integrity"), ("stale", "freshness")])
def test_one_liar_breaks_it_but_not_our_protocol(lie: str, checker: str) -> None:
    story = f"at 0.2 s cut n0; at 1 s heal; at 1 s cut n1; at 1 s let n2 lie {lie}; at 2 s end"
    runs = (sim.run(seed=n, majority=True, nodes=3, timeline=story, workload=write_write_read) for n in range(30))
    broken = next(run for run in runs if run.violations)
    assert broken.violations[0].checker == checker
    assert lie in set(broken.lies["lie"])
    ours = sim.run(seed=broken.seed, timeline=story, workload=write_write_read)
    assert ours.violations == []
    # A cut and a liar are two faults, so our read may fail. It must not return another value.
    assert ours.raw.ops[2].outcome == "failed" or ours.raw.ops[2].value == ours.raw.ops[1].value


@pytest.mark.thorough
def test_no_lie_crashes_it() -> None:
    for lie in sim.SimConfig().known_lies:
        run = sim.run(majority=True, nodes=3, lies=[lie], lie_percent=100, operations=20, checkers=[], wire=True)
        assert run.summary()["available"] == 1, lie


@pytest.mark.parametrize("setting", [{"features": ["exact"]}, {"byzantine_writers": 1}, {"mutant": "quorum-2f"}])
def test_settings_of_our_protocol_are_refused(setting: dict[str, object]) -> None:
    with pytest.raises(sim.BadSetting, match="majority"):
        sim.run(majority=True, **setting)
