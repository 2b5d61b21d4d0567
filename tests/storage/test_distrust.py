"""Storage distrusts a database that lacks acknowledged writes, and never one that only went through a crash (§7)."""

import errno
import os
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumcache.errors import DiskFailed
from quorumcache.storage import sqlite as module
from quorumcache.storage.directory import ASIDE_MAX
from tests.storage.stored_node import SOME, Kept, directory, killed, loaded
from tests.support.slot_steps import picture

LOG = "entries.sqlite-wal"


@pytest.fixture
def place() -> Iterator[Path]:
    with directory() as path:
        yield path


async def _written(path: Path, durability: str = "power") -> Kept:
    kept = Kept(path, durability=durability)
    for each in SOME:
        kept.frame(each)
    if (synced := kept.storage.synced()) is not None:
        await synced
    return kept


@pytest.mark.parametrize(("durability", "boot"), [("process", "boot 1"), ("power", "boot 1"), ("power", "boot 2")])
async def test_a_log_that_lost_any_part_is_set_aside_as_it_is(place: Path, durability: str, boot: str) -> None:
    kept = await _written(place / "a", durability)
    log = (place / "a" / LOG).read_bytes()
    places = [*range(40, len(log), 9000), len(log) - 1]
    flipped = [log[:at] + bytes([log[at] ^ 16]) + log[at + 1 :] for at in places]
    for number, damaged in enumerate([b"", *(log[:at] for at in places), *flipped]):
        left = killed(place / "a", place / str(number))
        (left / "entries.sqlite-shm").unlink()
        (left / LOG).write_bytes(damaged)
        assert loaded(left, durability=durability, boot=boot) is None
        assert (left / "entries.sqlite.incomplete-1-wal").read_bytes() == damaged
    kept.storage.close()


async def test_a_power_cut_may_take_a_write_that_came_during_a_sync(place: Path) -> None:
    kept = await _written(place / "a")
    expected, size = picture(kept.slots), (place / "a" / LOG).stat().st_size
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "sync", lambda _: kept.frame([("store", 2, 20)]))
        kept.storage._sync_log()
    left = killed(place / "a", place / "b")
    kept.storage.close()
    os.truncate(left / LOG, size)
    assert loaded(left, boot="boot 2") == expected != picture(kept.slots)


@pytest.mark.parametrize("is_upgrade", [False, True])
async def test_a_crash_during_a_start_or_stop_leaves_the_database_trusted(place: Path, is_upgrade: bool) -> None:
    kept = await _written(place / "a")
    if is_upgrade:
        assert kept.storage._database is not None
        kept.storage._database.execute("DROP TABLE progress")
        (place / "a" / "progress").unlink()
    left, copies = killed(place / "a", place / "b"), list[Path]()
    kept.storage.close()
    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, lambda _: copies.append(killed(left, place / str(len(copies)))), raising=False)
        loaded(left, durability="power")
    assert len(copies) > 8
    for copy in copies:
        assert loaded(copy, boot="boot 2") == picture(kept.slots)


async def test_an_old_or_torn_note_leaves_the_database_trusted(place: Path) -> None:
    Kept(place / "a").storage.close()
    old = (place / "a" / "progress").read_bytes()
    kept = await _written(place / "a")
    new = (place / "a" / "progress").read_bytes()
    for number, note in enumerate((old, b"", new[:9], new[:16] + old[16:], bytes(20), b"\xff" * 20)):
        left = killed(place / "a", place / str(number))
        (left / "progress").write_bytes(note)
        assert loaded(left, boot="boot 2") == picture(kept.slots)
    kept.storage.close()


async def test_no_flipped_bit_in_the_header_keeps_a_node_from_writing(place: Path) -> None:
    kept = await _written(place / "a")
    kept.storage.close()
    for at in range(100):
        file = killed(place / "a", place / str(at)) / "entries.sqlite"
        content = bytearray(file.read_bytes())
        content[at] ^= 16
        file.write_bytes(content)
        again = Kept(file.parent)
        assert not again.resumed or picture(again.slots) == picture(kept.slots)
        again.frame([("store", 2, 20)])
        again.storage.close()


@pytest.mark.parametrize("durability", ["process", "power"])
async def test_a_failed_sync_of_a_checkpoint_ends_all_answers(
    place: Path, durability: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: Path) -> None:
        fault = sqlite3.OperationalError("disk I/O error")
        fault.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
        raise fault

    monkeypatch.setattr(module, "checkpoint", fail)
    monkeypatch.setattr(module, "LOG_BYTES_STEP", 1)
    kept = Kept(place / "a", durability=durability)
    while kept.storage._moving is None:
        kept.frame([("store", 0, 1)])
    kept.storage._moving.result()
    with pytest.raises(OSError, match="lost data"):
        await kept.storage.synced()
    assert "lost data" in caplog.text
    assert loaded(killed(place / "a", place / "b")) is None
    kept.storage.close()
    assert loaded(place / "a") is None


@pytest.mark.parametrize("at_start", [False, True])
def test_a_failed_sync_at_a_start_or_stop_is_remembered(place: Path, at_start: bool) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    kept = Kept(place, durability="power")
    if at_start:
        kept.storage.close()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "sync", fail)
        kept.storage.close()
        if at_start:
            with pytest.raises(DiskFailed, match="lost data"):
                Kept(place)
    assert loaded(place) is None


def test_the_largest_database_stays_aside_until_its_room_is_needed(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = Kept(place)
    kept.storage.probe()  # This enlarges the file.
    kept.storage.close()
    for _ in range(ASIDE_MAX + 2):
        (place / "state.json").unlink()
        assert loaded(place) is None
    assert sorted(each.name[-1] for each in place.glob("*.incomplete-?")) == ["1", "4", "5"]
    kept = Kept(place)
    assert kept.storage.status()["storage_distrusted"], "a restart must not hide it"
    first = place / "entries.sqlite.incomplete-1"
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (1 << 30, 0, 1 << 20 if first.exists() else 1 << 29))
    kept.storage.probe()
    assert not list(place.glob("entries.sqlite.*"))
    kept.storage.close()


async def test_an_operator_can_put_a_database_back(place: Path) -> None:
    kept = await _written(place / "a", "process")
    left = killed(place / "a", place / "b")
    kept.storage.close()
    assert loaded(left, boot="boot 2") is None
    for suffix in ("", "-wal"):
        (left / f"entries.sqlite.incomplete-1{suffix}").replace(left / f"entries.sqlite{suffix}")
    (left / "progress").unlink()
    assert loaded(left, boot="boot 2") == picture(kept.slots)
