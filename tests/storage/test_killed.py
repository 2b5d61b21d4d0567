"""A node that is killed while it writes loses nothing that was stored (§3, all requests)."""

import os
import random
import time
from pathlib import Path

import pytest

from tests.storage import killed_writer
from tests.support.forked import FORKS
from tests.support.slot_steps import apply, picture


def _kill_once(path: Path, first: int, after_s: float) -> int:
    """Start a process that stores frames from number `first` on, and kill it.

    The kill comes `after_s` seconds after the first stored frame. Return the number of the last frame that was
    reported.
    """
    reports, stored = FORKS.Pipe(duplex=False)
    process = FORKS.Process(target=killed_writer.write, args=(path, first, stored))
    process.start()
    stored.close()
    numbers = os.read(reports.fileno(), 4)
    end_s = time.monotonic() + after_s
    while (left_s := end_s - time.monotonic()) > 0:
        if reports.poll(left_s):
            numbers = os.read(reports.fileno(), 1 << 16)
    process.kill()
    while more := os.read(reports.fileno(), 1 << 16):
        numbers = more
    process.join()
    reports.close()
    return int.from_bytes(numbers[-4:], "big")


@pytest.mark.parametrize("kills", [5, pytest.param(400, marks=[pytest.mark.slow, pytest.mark.timeout(1800)])])
def test_a_killed_node_goes_on_with_all_that_was_stored(tmp_path: Path, kills: int) -> None:
    chance = random.Random(kills)
    expected, done = killed_writer.roomy_slots(), 0

    def next_frame() -> None:
        nonlocal done
        done += 1
        apply(expected, killed_writer.frame(done))

    for kill in range(kills):
        reported = _kill_once(tmp_path, done + 1, chance.uniform(0.0, 0.05))
        while done < reported:
            next_frame()
        storage, slots, resumed = killed_writer.opened(tmp_path)
        storage.close()
        assert resumed, f"kill {kill}: {storage.set_aside}"
        found = picture(slots)
        if found != picture(expected):
            next_frame()  # The next frame may be stored without a report.
        assert found == picture(expected), f"kill {kill}, frame {done}"
    print(f"{kills} kills, {done} frames: nothing is missing, and no database was set aside")
