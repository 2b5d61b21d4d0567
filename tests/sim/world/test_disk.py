"""The simulated disk returns what was written, except the last writes that it loses on purpose."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from sim.base.disk import Disk
from tests.support.slot_steps import apply, new_slots, picture, steps


@given(st.lists(steps, min_size=1, max_size=6), st.integers(0, 6))
def test_the_disk_returns_all_writes_except_the_lost_ones(frames: list[Any], lost: int) -> None:
    slots = new_slots()
    assert slots.journal is not None
    disk = Disk(slots)
    pictures = [picture(slots)]
    for frame in frames:
        apply(slots, frame)
        disk.write(slots.journal, slots)
        pictures.append(picture(slots))
    disk.lose(lost)
    loaded = new_slots()
    disk.load(loaded)
    assert picture(loaded) == pictures[max(0, len(frames) - lost)]
