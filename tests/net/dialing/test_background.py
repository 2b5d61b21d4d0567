"""A background job, such as a recovery, leaves half of a node's time to its clients."""

import asyncio

import pytest

from quorumcache.net.dialing.background import Background


@pytest.mark.parametrize(("step_s", "steps", "rested_s"), [(0.1, 1, 0.1), (0.002, 1, 0), (0.002, 300, 0.6)])
async def test_a_job_rests_for_as_long_as_it_works(
    step_s: float, steps: int, rested_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0.0

    async def sleep(time_s: float) -> None:
        nonlocal now_s
        now_s += time_s

    background = Background(lambda: now_s)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep)
        for _ in range(steps):
            with background.working():
                now_s += step_s
            await background.give_way()
    assert now_s - steps * step_s == pytest.approx(rested_s, abs=0.005)
