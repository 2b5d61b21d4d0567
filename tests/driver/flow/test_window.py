"""The number of operations that one client has under way, and the order of those that wait for a place."""

import asyncio

import pytest

from quorumcache.driver.flow import window
from quorumcache.driver.flow.window import Window
from quorumcache.errors import Misuse


@pytest.fixture(autouse=True)
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two places, with room for 100 bytes. An operation of up to 10 bytes takes no room."""
    for name, value in (("COUNT_MAX", 2), ("COST_BYTES_MAX", 100), ("SMALL_BYTES", 10)):
        monkeypatch.setattr(window, name, value)


async def test_waiting_operations_go_first_and_in_order() -> None:
    here, order = Window(), []

    async def wait(name: str) -> None:
        await here.wait()
        order.append(name)

    assert here.take()
    assert here.take()
    waiting = [asyncio.create_task(wait(name)) for name in "abc"]
    await asyncio.sleep(0)
    here.end([("token", None)])
    assert not here.take()  # The place belongs to the first task, which has not run yet.
    await asyncio.sleep(0)
    assert order == ["a"]
    here.leave(2)
    await asyncio.gather(*waiting)
    assert order == ["a", "b", "c"]
    assert not here.take()


async def test_a_place_that_was_given_to_a_cancelled_task_goes_to_the_next() -> None:
    here = Window()
    assert here.take_all(2, 0)
    gone, late, last = (asyncio.create_task(here.wait()) for _ in range(3))
    await asyncio.sleep(0)
    gone.cancel()
    here.leave(1)
    late.cancel()  # This task already has the place.
    await asyncio.wait_for(last, 5)
    assert gone.cancelled()
    assert late.cancelled()


async def test_a_large_value_fills_the_window_and_a_small_one_does_not() -> None:
    here = Window()
    assert not here.take_all(2, 101)
    assert here.take_all(1, 101)  # An operation that is too large is sent alone, or it could never be sent.
    here.weigh("large", 101)
    assert not here.take()
    here.end([("large", None)])
    assert here.take()
    here.weigh("small", 10)
    assert here.take()


async def test_a_read_passes_writes_that_wait_for_room() -> None:
    here = Window()
    assert here.take()
    here.weigh("large", 101)
    write = asyncio.create_task(here.wait())
    await asyncio.sleep(0)
    assert not here.take_all(1, 1)
    assert here.take_all(1, 0)
    assert not here.take_all(1, 0)
    here.end([("large", None)])
    await write


async def test_nobody_waits_for_a_client_that_is_closed() -> None:
    here = Window()
    assert here.take_all(2, 0)
    waiting = asyncio.create_task(here.wait())
    await asyncio.sleep(0)
    here.close()
    with pytest.raises(Misuse, match="closed"):
        await waiting


@pytest.mark.parametrize("clients", [1, 8, 64])
async def test_windows_settle_at_equal_sizes_near_the_goal(clients: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "COUNT_MAX", 1024)
    windows, delay_s = [Window() for _ in range(clients)], 0.0
    windows[0].fit(60.0, 1)
    assert windows[0].size == window.COUNT_MIN
    for _ in range(300):
        delay_s = sum(each.size for each in windows) / 3000
        for each in windows:
            each.fit(delay_s, each.size)
    assert window.DELAY_S_GOAL <= delay_s < 1.5 * window.DELAY_S_GOAL
    assert 2 * windows[0].size > windows[-1].size
    for _ in range(4):
        windows[0].fit(0.0, windows[0].size)
    assert windows[0].size == 1024
