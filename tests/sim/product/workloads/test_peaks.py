"""Finite processors, and the checkers of the promise under overload."""

import shlex
from functools import cache

import pytest

from sim.base.clock import START_US, World
from sim.machines.processor import FiniteProcess
from sim.product.checkers import overload
from sim.product.checkers.overload import Call
from sim.product.command import _parser, main
from sim.product.plan import CROWD_CALLS
from sim.product.report import Result
from sim.product.runner import run_seed
from sim.product.workloads.crowds import CALL_KINDS

DONE, REFUSED, UNKNOWN = (Call("k", 0, 1, outcome) for outcome in ("done", "refused", "unknown"))
#: Few clients and very slow nodes need few calls.
SMALL = {"crowd_size": 4, "slowness": 60, "peak_s": 8, "peak_factor": 10, "distance_us": 150_000}


@cache
def failed_checkers(call: str, variant: str, mutant: str = "") -> set[str]:
    result = run_seed(13, "peaks", mutant=mutant, crowd_call=call, peak_variant=variant, **SMALL)
    return {violation.checker for violation in result.violations}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("mutant", "call", "variant", "checker"),
    [
        ("overload-never-refused", "bulk", "crowd", "recovery"),
        ("distance-taken-for-load", "bulk", "distant", "below-capacity"),
        ("window-never-shrinks", "bulk", "crowd", "known-outcomes"),
        ("refused-write-sent", "bulk", "crowd", "refusals"),
        ("slowest-node-believed", "bulk", "slow-node", "recovery"),
    ],
)
def test_a_mutant_breaks_its_part_of_the_promise(mutant: str, call: str, variant: str, checker: str) -> None:
    assert not failed_checkers(call, variant)
    assert checker in failed_checkers(call, variant, mutant)


@pytest.mark.thorough
@pytest.mark.parametrize("call", CROWD_CALLS)
def test_each_kind_of_call_keeps_the_promise_at_ten_times_the_capacity(call: str) -> None:
    result = run_seed(1, "peaks", crowd_call=call, peak_variant="quiet", peak_factor=10)
    assert not result.violations, result.replay
    assert "quiet-client" in result.verdicts


def test_a_callback_waits_for_the_work_of_its_own_process_only() -> None:
    world, began_us = World(0), {}
    busy, other = (FiniteProcess(world, name, 1, 0, lambda text, error: pytest.fail(text)) for name in "ab")
    busy.slowness = 10

    def work(process: FiniteProcess, name: str) -> None:
        began_us[name] = world.now_us
        process.spend(100)

    busy.call_soon(work, busy, "first")
    busy.call_later(0.0005, work, busy, "timer")
    busy.call_soon(work, busy, "second")
    other.call_soon(work, other, "other")
    world.run_until(START_US + 10_000)
    waited_us = {name: at_us - began_us["first"] for name, at_us in began_us.items()}
    assert waited_us == {"first": 0, "other": 0, "second": 1000, "timer": 2000}


def test_only_successes_within_the_time_count_towards_the_capacity() -> None:
    assert overload.success_rate([DONE, REFUSED, UNKNOWN, Call("k", 0, 3, "done")], 0, 2) == 0.5
    assert overload.too_few_successes(79, 100)
    assert not overload.too_few_successes(80, 100)


@pytest.mark.parametrize("unknown", [UNKNOWN, Call("never ends", 0)])
def test_one_unknown_outcome_in_a_hundred_is_too_many(unknown: Call) -> None:
    assert overload.too_many_unknown([unknown] + [REFUSED] * 99)
    assert not overload.too_many_unknown([unknown] + [REFUSED] * 100)


def test_normal_calls_all_succeed_in_about_their_usual_time() -> None:
    assert not overload.not_normal([DONE], usual_s=0.5)
    assert overload.not_normal([DONE], usual_s=0.4)
    assert overload.not_normal([DONE] * 1000 + [REFUSED])


def test_a_successful_write_counts_once_and_a_refused_one_never() -> None:
    allowed = [count for count in range(4) if not overload.wrong_effects([DONE, REFUSED, UNKNOWN], {"k": count})]
    assert allowed == [1, 2]


def test_plans_draw_each_kind_of_call() -> None:
    assert tuple(CALL_KINDS) == CROWD_CALLS


def test_the_replay_command_keeps_the_settings() -> None:
    settings = {"crowd_call": "get", "crowd_size": 3, "peak_s": 1.5}
    arguments = shlex.split(Result(1, "peaks", settings=settings).replay)[3:]
    assert dict(_parser().parse_args(arguments).set) == settings


@pytest.mark.parametrize("setting", ["crowd=1", "crowd_call=put", "crowd_size=1.5", "peak_s=-1", "peak_s"])
def test_a_wrong_setting_is_a_usage_error(setting: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["run", "1", "--set", setting])
    assert setting.partition("=")[0] in capsys.readouterr().err
