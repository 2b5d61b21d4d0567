"""Progress goes to stderr in plain lines. Fast work shows none."""

import io
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from sim.base import progress

ROOT = Path(__file__).parents[2]


def test_progress_is_printed_as_lines_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    """Progress appears as plain lines if stderr is not a terminal."""
    with progress.shown("seeds", 200, every_s=0.01) as tell:
        tell(50, "")
        while "seeds: 50 of 200 (25 %), " not in (said := capsys.readouterr().err):
            time.sleep(0.01)
    assert all(c.isprintable() or c == "\n" for c in said)


def test_without_a_total_and_with_a_remark(capsys: pytest.CaptureFixture[str]) -> None:
    """Work of unknown length shows its count, and a remark if there is one."""
    with progress.shown("states", None, every_s=0.01) as tell:
        tell(1234, "at 2 deviations")
        while "states: 1,234, at 2 deviations, " not in capsys.readouterr().err:
            time.sleep(0.01)


def test_quick_work_shows_no_progress(capsys: pytest.CaptureFixture[str]) -> None:
    """Work that ends quickly shows no progress."""
    assert list(progress.counted([3, 4], 2, "things")) == [3, 4]
    assert capsys.readouterr().err == ""


def test_interrupted_seeds_name_the_options_that_run_the_rest(capsys: pytest.CaptureFixture[str]) -> None:
    """The seed that was running is among the rest."""

    def results() -> Iterator[int]:
        yield from (70, 71)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        list(progress.counted_seeds(results(), range(70, 80)))
    assert capsys.readouterr().err == "To go on, give --start 72 --count 8\n"
    assert list(progress.counted_seeds([70, 71], range(70, 72))) == [70, 71]
    assert capsys.readouterr().err == ""


def test_a_reader_that_left_does_not_stop_the_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """The work continues if nobody reads stderr any longer."""

    class Closed(io.StringIO):
        def write(self, text: str) -> int:
            raise BrokenPipeError

    monkeypatch.setattr(sys, "stderr", Closed())
    with progress.shown("seeds", 2, every_s=0.001) as tell:
        for number in range(3):
            time.sleep(0.01)
            tell(number, "")


def test_commands_print_no_control_characters_into_a_pipe() -> None:
    command = [sys.executable, "-m", "sim", "explore", "--deviations", "1", "--plans", "1", "--states-max", "2000"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=100)
    assert all(c.isprintable() or c == "\n" for c in done.stdout + done.stderr)
