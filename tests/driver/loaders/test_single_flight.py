"""`SingleFlight` lets concurrent callers for one key share one run of a function.

The tests cover errors, cancelled callers, cancelled runs, and runs that a write has made outdated (overtaken).
"""

import asyncio
from functools import partial

import pytest

from quorumcache.driver.loaders.single_flight import SharedCall, SingleFlight
from quorumcache.errors import Misuse, Unavailable


class Work:
    """A task that counts its runs, and ends when the test wants."""

    def __init__(self) -> None:
        self.runs = 0
        self.ended = 0
        self.go = asyncio.Event()

    async def __call__(self, call: SharedCall[int]) -> int:
        self.runs += 1
        try:
            await self.go.wait()
        finally:
            self.ended += 1
        return self.runs


async def _iterate(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_concurrent_callers_share_one_run_and_a_later_caller_starts_another() -> None:
    loads, work = SingleFlight[int](), Work()
    waiters = [asyncio.create_task(loads.run("k", work)) for _ in range(100)]
    other = asyncio.create_task(loads.run("other", work))
    await _iterate()
    assert work.runs == len(loads) == 2
    work.go.set()
    assert set(await asyncio.gather(*waiters)) == {await other} == {2}
    assert not len(loads)
    assert await loads.run("k", work) == 3


async def test_an_error_reaches_all_callers_and_is_not_kept() -> None:
    loads = SingleFlight[int]()

    async def fail(call: SharedCall[int]) -> int:
        await asyncio.sleep(0)
        raise ZeroDivisionError("once")

    waiters = [asyncio.create_task(loads.run("k", fail)) for _ in range(10)]
    results = await asyncio.gather(*waiters, return_exceptions=True)
    assert [type(result) for result in results] == [ZeroDivisionError] * 10
    work = Work()
    work.go.set()
    assert await loads.run("k", work) == 1


async def test_the_run_goes_on_while_anyone_waits_and_ends_with_the_last() -> None:
    loads, work = SingleFlight[int](), Work()
    first, second = (asyncio.create_task(loads.run("k", work)) for _ in range(2))
    await _iterate()
    first.cancel()
    await _iterate()
    assert not work.ended
    second.cancel()
    await _iterate()
    assert (work.runs, work.ended, len(loads)) == (1, 1, 0)
    assert first.cancelled()
    assert second.cancelled()


async def test_a_caller_does_not_join_a_run_that_is_being_cancelled() -> None:
    loads, work = SingleFlight[int](), Work()
    first = asyncio.create_task(loads.run("k", work))
    await _iterate()
    first.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    work.go.set()
    assert await loads.run("k", work) == 2


async def test_a_run_that_cancels_itself_is_an_error_and_not_the_waiters_cancellation() -> None:
    loads = SingleFlight[int]()

    async def cancel(call: SharedCall[int]) -> int:
        raise asyncio.CancelledError

    with pytest.raises(Unavailable, match="was cancelled"):
        await loads.run("k", cancel)


async def test_a_run_may_answer_before_it_ends() -> None:
    loads, rest, done = SingleFlight[int](), asyncio.Event(), []

    async def work(call: SharedCall[int]) -> int:
        call.answer(7)
        await rest.wait()
        done.append(call.is_overtaken)
        raise ZeroDivisionError("nobody waits for this any more")

    assert await loads.run("k", work) == 7
    assert await loads.run("k", work) == 7  # This is still the same run.
    loads.overtake("k")
    assert not len(loads)
    rest.set()
    await _iterate()
    assert done == [True]


async def test_a_run_that_asks_for_itself_is_refused_rather_than_waiting_for_ever() -> None:
    loads = SingleFlight[int]()

    async def selfish(call: SharedCall[int]) -> int:
        return await loads.run("k", selfish)

    async def through_another(call: SharedCall[int]) -> int:
        return await loads.run("other", selfish)

    for work in (selfish, through_another):
        with pytest.raises(Misuse, match="asks for that value itself"):
            await loads.run("k", work)
    assert not len(loads)


async def test_two_runs_that_ask_for_each_other_are_refused_rather_than_waiting_for_ever() -> None:
    loads = SingleFlight[int]()

    async def ask_for(other: str, call: SharedCall[int]) -> int:
        await _iterate()  # Let both runs begin.
        return await loads.run(other, partial(ask_for, {"a": "b", "b": "a"}[other]))

    async with asyncio.timeout(5):
        both = (loads.run("a", partial(ask_for, "b")), loads.run("b", partial(ask_for, "a")))
        ended = await asyncio.gather(*both, return_exceptions=True)
    assert [type(error) for error in ended] == [Misuse, Misuse]
    await _iterate()
    assert len(loads) == 0


async def test_callers_wait_a_limited_time_for_the_result_to_be_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    loads, kept = SingleFlight[int](), asyncio.Event()

    async def keep() -> None:
        await kept.wait()

    async def work(call: SharedCall[int]) -> int:
        await call.answer_when(7, keep())
        return 7

    monkeypatch.setattr("quorumcache.driver.loaders.single_flight.KEEP_S_MAX", 60.0)
    waiter = asyncio.create_task(loads.run("k", work))
    await _iterate(20)
    assert not waiter.done()
    kept.set()
    assert await waiter == 7
    kept.clear()
    monkeypatch.setattr("quorumcache.driver.loaders.single_flight.KEEP_S_MAX", 0.001)
    assert await loads.run("k", work) == 7
    assert len(loads) == 1  # The run continues.
    kept.set()


async def test_stopping_ends_all_runs_also_overtaken_ones() -> None:
    loads, work = SingleFlight[int](), Work()
    first = asyncio.create_task(loads.run("k", work))
    await _iterate()
    loads.overtake("k")
    second = asyncio.create_task(loads.run("k", work))
    await _iterate()
    assert work.runs == 2
    await loads.stop()
    assert work.ended == 2
    for waiter in (first, second):
        with pytest.raises(Unavailable):
            await waiter
