"""Writes of new keys wait for room in their order, and never for ever."""

import asyncio
from functools import partial

from quorumcache.core.client.outcome import Room
from quorumcache.redis_store.executor.admission import KEY_COST_BYTES, WriteAdmission


def room_for(count: float) -> Room:
    return Room(round(count * KEY_COST_BYTES), 1 << 20, 100, True)


def entered(admission: WriteAdmission, count: int) -> list[int]:
    started: list[int] = []
    for number in range(count):
        admission.enter(number, 1, partial(started.append, number))
    return started


async def test_running_writes_and_those_since_the_question_count_against_the_room() -> None:
    admission = WriteAdmission(3600)
    admission.grow(2, 0)
    admission.update(room_for(5.5), 0)
    started = entered(admission, 6)
    assert started == [0, 1, 2]
    admission.grow(1, 0)
    admission.leave(0)
    admission.leave(1)  # This write has created no key.
    await asyncio.sleep(0)
    assert started == [0, 1, 2, 3]
    admission.update(room_for(10), admission.grown_bytes)
    assert started == [0, 1, 2, 3, 4, 5]
    admission.close()


async def test_values_on_disk_need_no_room() -> None:
    admission = WriteAdmission(3600)
    admission.update(Room(3 * KEY_COST_BYTES, 1 << 20, 100, False), 0)
    admission.grow(1, 1 << 20)
    assert entered(admission, 1) == [0]


async def test_all_writes_begin_if_no_room_comes() -> None:
    admission, has_begun = WriteAdmission(0.01), asyncio.Event()
    admission.update(room_for(0), 0)
    started = entered(admission, 3)
    admission.enter("last", 1, has_begun.set)
    assert not started
    await has_begun.wait()
    assert started == [0, 1, 2]
