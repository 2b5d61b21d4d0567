"""Files survive a power cut on every system, also on macOS, where a plain sync is not enough."""

import errno
import os
import sys
from pathlib import Path

import pytest

from quorumcache.files.disk import replace_file, sync, sync_directory

fcntl = pytest.importorskip("fcntl")
FULL_SYNC = 51


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Simulate macOS, and return the list of sync calls."""
    asked: list[str] = []

    def full(_descriptor: int, command: int) -> None:
        assert command == FULL_SYNC
        asked.append("full")

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL_SYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full)
    monkeypatch.setattr(os, "fsync", lambda _: asked.append("fsync"))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    return asked


def test_on_a_mac_the_drive_has_to_write_too(tmp_path: Path, asked: list[str]) -> None:
    """On macOS, only a full sync makes the drive write its own cache."""
    replace_file(tmp_path / "file", "text")
    assert asked == ["full", "full"], "both the file and its directory must be synced"
    assert (tmp_path / "file").read_text() == "text"


@pytest.mark.parametrize(("number", "expected"), [(errno.ENOTSUP, ["fsync", "fsync"]), (errno.EIO, None)])
def test_a_drive_without_a_full_sync_gets_a_plain_one_and_other_errors_are_raised(
    tmp_path: Path, asked: list[str], monkeypatch: pytest.MonkeyPatch, number: int, expected: list[str] | None
) -> None:

    def fail(*_: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "fcntl", fail)
    with (tmp_path / "file").open("w") as file:
        if expected is None:
            with pytest.raises(OSError, match="Input/output"):
                sync(file.fileno())
        else:
            sync(file.fileno())
            sync_directory(tmp_path)
            assert asked == expected


def test_a_file_that_cannot_be_replaced_stays_and_leaves_nothing_beside_it(tmp_path: Path) -> None:
    (tmp_path / "file").mkdir()
    with pytest.raises(OSError, match="directory"):
        replace_file(tmp_path / "file", "text")
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
