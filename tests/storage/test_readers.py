"""Another program, such as a backup tool, may hold a read transaction on a node's database."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from quorumcache.storage import NotStored
from quorumcache.storage import sqlite as module
from tests.storage.stored_node import Kept, loaded
from tests.support.slot_steps import picture


def test_a_reader_neither_freezes_the_node_nor_fills_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def usage(path: Path) -> tuple[int, int, int]:
        used = sum(each.stat().st_size for each in path.iterdir())
        return disk_bytes, used, disk_bytes - used

    def fill() -> None:
        for number in range(2000):
            kept.frame([("promise", number % 4, number % 25 + 1), ("store", number % 4, number // 50 + 1)])

    disk_bytes = 4 << 20
    monkeypatch.setattr(shutil, "disk_usage", usage)
    monkeypatch.setattr(module, "_LOCK_WAIT_MS", 3_600_000)  # A single wait would hang the test.
    monkeypatch.setattr(module, "LOG_BYTES_STEP", 64 << 10)
    monkeypatch.setattr(module, "LOG_BYTES_MAX", 128 << 10)
    kept = Kept(tmp_path)
    with closing(sqlite3.connect(tmp_path / "entries.sqlite")) as reader:
        reader.execute("BEGIN").execute("SELECT count(*) FROM sqlite_master").fetchall()
        with pytest.raises(NotStored, match="another program reads"):
            fill()
        assert disk_bytes // 4 < usage(tmp_path)[1] < disk_bytes * 3 // 4
    assert caplog.text.count("another program reads") == 1
    kept.storage.probe()
    kept.write()
    kept.storage.close()
    assert loaded(tmp_path) == picture(kept.slots)
