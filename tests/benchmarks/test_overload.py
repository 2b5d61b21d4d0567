"""The benchmark of overload counts calls truthfully, and each of its calls works. All times here are virtual."""

import asyncio
import random
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from bench import calls, load, overload
from bench.load import Call, NotSent, Phase, Tally, offer, phases_of
from quorumcache.errors import Misuse, OutcomeUnknown, Unavailable
from quorumcache.testing import LocalCluster


@pytest.fixture(autouse=True)
def _seeded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load, "random", random.Random(1))


async def figures_of(call: Call, rate: float, *, behind_s: float = 0) -> dict[str, Any]:
    phase = Phase(time.monotonic() - behind_s, time.monotonic() - behind_s + 10, rate)
    (tally,) = await offer([call] * 4, [phase])
    return tally.figures(phase)


def raising(fault: type[Exception]) -> Call:
    async def call() -> None:
        raise fault(f"at {time.monotonic_ns()}")

    return call


@pytest.mark.parametrize(("rate", "successes"), [(0, 4), (30, 30)])
async def test_only_a_closed_loop_waits_for_its_calls(rate: int, successes: int) -> None:
    row = await figures_of(lambda: asyncio.sleep(1), rate)
    assert row["successes_per_s"] == pytest.approx(successes, rel=0.25)
    assert row["p99_ms"] == pytest.approx(1000, rel=0.1)
    assert (row["succeeded"], row["is_generator_limit"]) == (1, False)


@pytest.mark.parametrize(
    ("fault", "column"), [(Unavailable, "refused"), (OutcomeUnknown, "unknown"), (Misuse, "other")]
)
async def test_each_error_counts_in_one_column(fault: type[Exception], column: str) -> None:
    row = await figures_of(raising(fault), 2)
    assert [name for name in ("succeeded", "refused", "unknown", "other", "unfinished") if row[name]] == [column]
    assert row["commonest_error"] == f"{fault.__name__}: at #"


async def test_a_run_ends_although_its_calls_do_not() -> None:
    row = await figures_of(asyncio.Event().wait, 2)
    assert (row["unfinished"], row["successes_per_s"], row["p99_ms"]) == (1, 0, None)


async def test_a_late_generator_is_marked_and_hides_no_wait() -> None:
    row = await figures_of(lambda: asyncio.sleep(0), 100, behind_s=9)
    assert row["is_generator_limit"]
    assert row["offered_per_s"] < 20
    assert row["p99_ms"] > 1000 * load.LATE_S


async def test_an_unsent_call_is_not_offered() -> None:
    row = await figures_of(raising(NotSent), 2)
    assert (row["offered_per_s"], row["is_generator_limit"]) == (0, True)


async def test_a_success_after_a_peak_does_not_raise_the_rate_of_the_peak() -> None:
    (tally,) = await offer([lambda: asyncio.sleep(2)], phases_of((1, 10)))
    assert tally.successes_s
    assert tally.steady == 0


async def test_a_bug_in_a_call_is_raised() -> None:
    with pytest.raises(TypeError):
        await figures_of(raising(TypeError), 2)


def test_tallies_add_up_except_for_the_worst_time() -> None:
    one = Tally(offered=2, errors=Counter(a=1), successes_s=[1], worst_s=3)
    assert one + one == Tally(offered=4, errors=Counter(a=2), successes_s=[1, 1], worst_s=3)


async def test_each_library_call_succeeds() -> None:
    async with LocalCluster(tls=False) as cluster, await cluster.client() as client:
        for namespace, call in calls.LIBRARY_CALLS.values():
            await call(client.within(namespace))


@pytest.mark.parametrize("kind", calls.GATEWAY_CALLS)
async def test_a_gateways_client_tells_successes_from_refusals(kind: str) -> None:
    async with LocalCluster(tls=False) as cluster, await cluster.client() as client, AsyncExitStack() as stack:
        gateway = calls.gateway_of(kind, client)
        await gateway.start()
        stack.push_async_callback(gateway.stop)
        call = await calls.GATEWAY_CALLS[kind](gateway.port, stack, 0)
        await asyncio.gather(call(), call(), call())
        for number in range(4):
            await cluster.kill(number)
        await asyncio.sleep(1)
        with pytest.raises(Unavailable):
            await call()


@pytest.mark.parametrize("words", ["kinds --factors 0", "kinds --only x", "kinds --plot a.svg", "curve --seconds nan"])
def test_wrong_options_are_refused_before_any_measurement(words: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        overload.parse(words.split())


@pytest.mark.thorough
def test_the_plot_accepts_a_load_without_successes(tmp_path: Path) -> None:
    tallies = (Tally(offered=10, successes_s=[0.1], steady=1), Tally(offered=100, skipped=100))
    rows = [tally.figures(Phase(0, 1, 200)) for tally in tallies]
    overload.plot(dict.fromkeys(overload.SYSTEMS, rows), 64, tmp_path / "curve.svg")
    assert "the generator was the limit" in (tmp_path / "curve.svg").read_text(encoding="utf-8")
